//! A replacement for `tonic-prost-build` that compiles `.proto` files with protox. It generates the same code with the
//! same generators (prost-build and tonic-build).
//!
//! Invariant: building with this crate does not need `protoc`. `etcd-client` always compiles its `.proto` files in its
//! build script, so `[patch.crates-io]` in the workspace's Cargo.toml replaces the original crate with this one. It
//! contains only the functions that `etcd-client` and our own `proto` crate call. It must not depend on the original
//! crate: with two versions of the same name below 0.15, the resolver's result depends on the order of its search
//! (`cargo check -p quorate` failed while `cargo check` succeeded).
//!
//! The demo and the tests must build on a machine that has only Rust. Remove this crate once `etcd-client` ships
//! generated code. Cargo drops `[patch]` from a package, so the operator's `.crate` file needs `protoc`, or the patch
//! as `make package` passes it. `cargo install --git` needs neither.

use proc_macro2::TokenStream;
use prost_types::FileDescriptorSet;
use std::io;
use std::path::{Path, PathBuf};

/// The default codec of generated stubs.
const CODEC: &str = "tonic_prost::ProstCodec";

/// Starts a code generation with the default options: clients and servers, written to `OUT_DIR`.
pub fn configure() -> Builder {
    Builder {
        codec: CODEC.to_owned(),
        client: true,
        server: true,
        out_dir: None,
    }
}

/// Options for generating code.
#[derive(Debug, Clone)]
pub struct Builder {
    codec: String,
    client: bool,
    server: bool,
    out_dir: Option<PathBuf>,
}

impl Builder {
    /// Whether to generate client stubs.
    #[must_use]
    pub fn build_client(self, enable: bool) -> Builder {
        Builder { client: enable, ..self }
    }

    /// Whether to generate server stubs.
    #[must_use]
    pub fn build_server(self, enable: bool) -> Builder {
        Builder { server: enable, ..self }
    }

    /// Path of the codec type used by the generated stubs.
    #[must_use]
    pub fn codec_path(self, path: impl AsRef<str>) -> Builder {
        Builder {
            codec: path.as_ref().to_owned(),
            ..self
        }
    }

    /// Output directory, instead of `OUT_DIR`.
    #[must_use]
    pub fn out_dir(self, directory: impl AsRef<Path>) -> Builder {
        Builder {
            out_dir: Some(directory.as_ref().to_owned()),
            ..self
        }
    }

    /// Compiles `.proto` files, resolving imports in `includes`, and generates messages and stubs.
    ///
    /// # Errors
    /// Syntax errors with file and line, and errors writing the output.
    pub fn compile_protos(self, protos: &[impl AsRef<Path>], includes: &[impl AsRef<Path>]) -> io::Result<()> {
        let descriptors = protox::compile(protos, includes).map_err(io::Error::other)?;
        self.compile_fds_with_config(descriptors, prost_build::Config::new())
    }

    /// Generates messages with `config`, and stubs, from compiled `.proto` files.
    ///
    /// # Errors
    /// Errors writing the output.
    pub fn compile_fds_with_config(
        self,
        descriptors: FileDescriptorSet,
        mut config: prost_build::Config,
    ) -> io::Result<()> {
        if let Some(directory) = &self.out_dir {
            config.out_dir(directory);
        }
        config.service_generator(Box::new(Stubs {
            codec: self.codec,
            client: self.client,
            server: self.server,
        }));
        config.compile_fds(descriptors)
    }
}

/// Generates the stubs of a service after the messages of its file.
struct Stubs {
    codec: String,
    client: bool,
    server: bool,
}

impl prost_build::ServiceGenerator for Stubs {
    fn generate(&mut self, service: prost_build::Service, code: &mut String) {
        let methods = service
            .methods
            .iter()
            .cloned()
            .map(|method| Method(method, self.codec.clone()))
            .collect();
        let service = Service { service, methods };
        let mut generator = tonic_build::CodeGenBuilder::new();
        generator.emit_package(true);
        if self.client {
            code.push_str(&generator.generate_client(&service, "super").to_string());
        }
        if self.server {
            code.push_str(&generator.generate_server(&service, "super").to_string());
        }
    }
}

/// Adapts prost's service description to tonic's interface.
struct Service {
    service: prost_build::Service,
    methods: Vec<Method>,
}

impl tonic_build::Service for Service {
    type Comment = String;
    type Method = Method;

    fn name(&self) -> &str {
        &self.service.name
    }

    fn package(&self) -> &str {
        &self.service.package
    }

    fn identifier(&self) -> &str {
        &self.service.proto_name
    }

    fn methods(&self) -> &[Method] {
        &self.methods
    }

    fn comment(&self) -> &[String] {
        &self.service.comments.leading
    }
}

struct Method(prost_build::Method, String);

impl tonic_build::Method for Method {
    type Comment = String;

    fn name(&self) -> &str {
        &self.0.name
    }

    fn identifier(&self) -> &str {
        &self.0.proto_name
    }

    fn codec_path(&self) -> &str {
        &self.1
    }

    fn client_streaming(&self) -> bool {
        self.0.client_streaming
    }

    fn server_streaming(&self) -> bool {
        self.0.server_streaming
    }

    fn comment(&self) -> &[String] {
        &self.0.comments.leading
    }

    /// Stubs are in a separate module, which refers to messages by `stubs_to_messages`. Google's well-known types are
    /// not supported, because no etcd service uses them as a message.
    fn request_response_name(&self, stubs_to_messages: &str, _well_known: bool) -> (TokenStream, TokenStream) {
        let path = |message: &str| {
            let path = format!(
                "{stubs_to_messages}::{}",
                message.replace('.', "::").trim_start_matches("::")
            );
            // Names generated by prost are always valid paths. Otherwise the generated code would not compile anyway.
            path.parse().unwrap_or_default()
        };
        (path(&self.0.input_type), path(&self.0.output_type))
    }
}
