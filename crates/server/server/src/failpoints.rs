//! Sets failpoints as etcd's robustness suite expects it from Go's library gofail: through the variable
//! `GOFAIL_FAILPOINTS`, and through HTTP at the address in `GOFAIL_HTTP`.
//!
//! Invariant: only a build with the feature `failpoints` reads these variables.

use std::convert::Infallible;
use std::io;
use std::time::Duration;

use bytes::Bytes;
use http::{Method, Request, Response, StatusCode};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use mutant::failpoint::{self, Action, Point};

const ACTION_BYTES_MAX: usize = 1024;

/// Why failpoints cannot be set.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("GOFAIL_FAILPOINTS: {0}")]
    Variable(Box<Error>),
    #[error("GOFAIL_HTTP: cannot listen on {0}: {1}")]
    Listen(String, io::Error),
    #[error("there is no failpoint {0:?}")]
    UnknownPoint(String),
    #[error("unknown action {0:?}: use panic or sleep(\"1s\")")]
    UnknownAction(String),
    #[error("unknown method {0}: use GET, PUT or DELETE")]
    UnknownMethod(Method),
    #[error("{0}")]
    Body(tower::BoxError),
}

pub fn init() -> Result<(), Error> {
    if !failpoint::IS_ENABLED {
        return Ok(());
    }

    let settings = std::env::var("GOFAIL_FAILPOINTS").unwrap_or_default();
    for setting in settings.split_terminator(';') {
        let (name, action) = setting.split_once('=').unwrap_or((setting, ""));
        set(name, Some(action)).map_err(|error| Error::Variable(error.into()))?;
    }

    match std::env::var("GOFAIL_HTTP") {
        Ok(address) => listen(&address).map_err(|error| Error::Listen(address, error)),
        Err(_) => Ok(()),
    }
}

fn set(name: &str, action: Option<&str>) -> Result<(), Error> {
    let point = Point::named(name).ok_or_else(|| Error::UnknownPoint(name.to_owned()))?;
    point.set(action.map(parse_action).transpose()?);
    Ok(())
}

fn parse_action(text: &str) -> Result<Action, Error> {
    if text == "panic" {
        return Ok(Action::Crash);
    }
    let delay = text.strip_prefix("sleep(\"").and_then(|rest| rest.strip_suffix("\")"));
    let delay = delay.and_then(|delay| delay.parse::<jiff::SignedDuration>().ok());
    let delay = delay.and_then(|delay| Duration::try_from(delay).ok());
    delay
        .map(Action::Sleep)
        .ok_or_else(|| Error::UnknownAction(text.to_owned()))
}

/// Serves on a thread of its own, because a failpoint may put the member's only async thread to sleep.
fn listen(address: &str) -> io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let listener = runtime.block_on(tokio::net::TcpListener::bind(address))?;
    let serve = async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), service_fn(respond)));
        }
    };
    std::thread::Builder::new()
        .name("failpoints".into())
        .spawn(move || runtime.block_on(serve))?;
    Ok(())
}

async fn respond(request: Request<Incoming>) -> Result<Response<Full<Bytes>>, Infallible> {
    let (head, body) = request.into_parts();
    let name = head.uri.path().trim_start_matches('/');
    let result = match head.method {
        Method::GET => {
            let names = Point::ALL.iter().map(|point| format!("{}=\n", point.name()));
            return Ok(Response::new(names.collect::<String>().into()));
        }
        Method::PUT => match Limited::new(body, ACTION_BYTES_MAX).collect().await {
            Ok(action) => set(name, Some(&String::from_utf8_lossy(&action.to_bytes()))),
            Err(error) => Err(Error::Body(error)),
        },
        Method::DELETE => set(name, None),
        method => Err(Error::UnknownMethod(method)),
    };

    let (status, text) = match result {
        Ok(()) => (StatusCode::NO_CONTENT, String::new()),
        Err(error) => (StatusCode::BAD_REQUEST, error.to_string()),
    };
    let mut response = Response::new(text.into());
    *response.status_mut() = status;
    Ok(response)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_the_actions_that_the_suite_uses() {
        assert_eq!(parse_action("panic").unwrap(), Action::Crash);
        assert_eq!(
            parse_action("sleep(\"1s\")").unwrap(),
            Action::Sleep(Duration::from_secs(1))
        );
        for unknown in ["", "return", "sleep(1)", "sleep(\"-1s\")"] {
            assert!(parse_action(unknown).is_err(), "{unknown}");
        }
    }

    #[test]
    fn default_build_has_no_failpoints() {
        Point::BeforeCommit.set(Some(Action::Sleep(Duration::ZERO)));
        assert_eq!(failpoint::reach_without_sleep(Point::BeforeCommit), None);
    }
}
