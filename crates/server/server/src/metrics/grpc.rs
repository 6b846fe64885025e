//! `grpc_server_*` (go-grpc-prometheus): one set of counters per method. They are present from the start, except
//! that those of Lock, Election and our own service appear at the first call.

use std::time::Duration;

use super::instruments::{Counter, Histogram, Instrument as _};
use super::text::{Kind, TextEncoder};
use crate::method::Method;

/// Names of the status codes, by number (google.golang.org/grpc/codes).
const CODES: [&str; 17] = [
    "OK",
    "Canceled",
    "Unknown",
    "InvalidArgument",
    "DeadlineExceeded",
    "NotFound",
    "AlreadyExists",
    "PermissionDenied",
    "ResourceExhausted",
    "FailedPrecondition",
    "Aborted",
    "OutOfRange",
    "Unimplemented",
    "Internal",
    "Unavailable",
    "DataLoss",
    "Unauthenticated",
];

/// The index of `Unknown` in [`CODES`].
const UNKNOWN: usize = 2;

/// The counters of one method.
#[derive(Debug)]
pub struct MethodMetrics {
    method: Method,
    started: Counter,
    received: Counter,
    sent: Counter,
    handled: [Counter; CODES.len()],
    duration: Histogram,
}

#[derive(Debug)]
pub struct GrpcMetrics {
    /// In the order of [`Method::ALL`].
    methods: Vec<MethodMetrics>,
    extensive: bool,
}

impl GrpcMetrics {
    /// `extensive` adds a histogram of durations per method (`--metrics=extensive`).
    pub(super) fn new(extensive: bool) -> GrpcMetrics {
        let method = |method: &Method| MethodMetrics {
            method: *method,
            started: Counter::default(),
            received: Counter::default(),
            sent: Counter::default(),
            handled: Default::default(),
            duration: Histogram::new(vec![0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0]),
        };
        GrpcMetrics {
            methods: Method::ALL.iter().map(method).collect(),
            extensive,
        }
    }

    pub fn method(&self, method: Method) -> &MethodMetrics {
        &self.methods[method as usize]
    }

    /// Methods whose series exist. Ours appear when they are used, and etcd registers Lock and Election too late for
    /// go-grpc-prometheus to initialise them.
    fn initialised(&self) -> impl Iterator<Item = &MethodMetrics> {
        self.methods.iter().filter(|metrics| {
            let service = metrics.method.service();
            !(service.starts_with("v3") || service.starts_with("quoratepb")) || metrics.started.get() > 0
        })
    }

    pub(super) fn write(&self, text: &mut TextEncoder) {
        let mut counter = |name, help, counter: fn(&MethodMetrics) -> &Counter| {
            let mut family = text.family(name, Kind::Counter, help);
            for metrics in self.initialised() {
                family.sample("", &metrics.labels(), counter(metrics).get() as f64);
            }
        };
        counter(
            "grpc_server_started_total",
            "Total number of RPCs started on the server.",
            |metrics| &metrics.started,
        );
        counter(
            "grpc_server_msg_received_total",
            "Total number of RPC stream messages received on the server.",
            |metrics| &metrics.received,
        );
        counter(
            "grpc_server_msg_sent_total",
            "Total number of gRPC stream messages sent by the server.",
            |metrics| &metrics.sent,
        );

        let help = "Total number of RPCs completed on the server, regardless of success or failure.";
        let mut family = text.family("grpc_server_handled_total", Kind::Counter, help);
        for metrics in self.initialised() {
            let [method, service, method_type] = metrics.labels();
            for (code, handled) in CODES.iter().zip(&metrics.handled) {
                let labels = [("grpc_code", *code), method, service, method_type];
                family.sample("", &labels, handled.get() as f64);
            }
        }

        if self.extensive {
            let help = "Histogram of response latency (seconds) of gRPC that had been application-level handled by \
                the server.";
            let mut family = text.family("grpc_server_handling_seconds", Kind::Histogram, help);
            for metrics in self.initialised() {
                metrics.duration.write_samples(&mut family, &metrics.labels());
            }
        }
    }
}

impl MethodMetrics {
    fn labels(&self) -> [(&'static str, &'static str); 3] {
        [
            ("grpc_method", self.method.name()),
            ("grpc_service", self.method.service()),
            ("grpc_type", self.method.method_type().label()),
        ]
    }

    pub fn started(&self) {
        self.started.inc();
    }

    pub fn received(&self) {
        self.received.inc();
    }

    pub fn sent(&self) {
        self.sent.inc();
    }

    /// Counts a finished call; status code 0 is OK.
    pub fn handled(&self, code: i32, duration: Duration) {
        let code = usize::try_from(code).ok().filter(|code| *code < CODES.len());
        self.handled[code.unwrap_or(UNKNOWN)].inc();
        self.duration.observe_duration(duration);
    }
}
