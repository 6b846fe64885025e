//! `--log-rotation-config-json` (etcd server/embed/config_logging.go), in the format of the Go library lumberjack.

use serde::Deserialize;

use super::Error;
use super::error::invalid;

#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Rotation {
    /// The size of a file in megabytes; 0 means 100.
    maxsize: u64,
    /// How many days rotated files are kept; 0 means forever.
    pub maxage: u64,
    /// How many rotated files are kept; 0 means all.
    pub maxbackups: usize,
    /// Whether the names of rotated files contain the local time instead of UTC.
    pub localtime: bool,
    compress: bool,
}

impl Rotation {
    pub(super) fn keeping(maxbackups: usize) -> Rotation {
        Rotation {
            maxbackups,
            ..Rotation::default()
        }
    }

    /// The size at which a file is rotated.
    pub fn bytes_max(&self) -> u64 {
        let megabytes = if self.maxsize == 0 { 100 } else { self.maxsize };
        megabytes.saturating_mul(1024 * 1024)
    }

    pub(super) fn parse(outputs: &[String], json: &str) -> Result<Rotation, Error> {
        let is_file =
            |output: &&String| !matches!(output.as_str(), "default" | "stderr" | "stdout" | "systemd/journal");
        if outputs.iter().filter(is_file).count() != 1 {
            return Err(invalid!(
                "--log-outputs requires a single file path when --log-rotate-config-json is defined \
                 (--enable-log-rotation)"
            ));
        }
        let rotation: Rotation = serde_json::from_str(json).map_err(|error| {
            let problem = if error.is_data() {
                "invalid"
            } else {
                "improperly formatted"
            };
            invalid!("{problem} log rotation config: {error} (--log-rotation-config-json)")
        })?;
        if rotation.compress {
            return Err(invalid!(
                "--log-rotation-config-json: compress is not supported by this server: set it to false"
            ));
        }
        Ok(rotation)
    }
}

#[cfg(test)]
mod tests {
    use super::Rotation;

    #[test]
    fn parses_lumberjack_options() {
        let parse = |json: &str| Rotation::parse(&["stderr".into(), "/tmp/log".into()], json);
        assert_eq!(parse("{}").unwrap().bytes_max(), 100 << 20);
        let rotation = parse(r#"{"maxsize":1,"maxage":2,"maxbackups":3,"localtime":true,"compress":false}"#).unwrap();
        assert_eq!(
            (
                rotation.bytes_max(),
                rotation.maxage,
                rotation.maxbackups,
                rotation.localtime
            ),
            (1 << 20, 2, 3, true)
        );
        assert!(
            parse("{")
                .unwrap_err()
                .to_string()
                .starts_with("improperly formatted log rotation config")
        );
        assert!(
            parse(r#"{"maxsize":"x"}"#)
                .unwrap_err()
                .to_string()
                .starts_with("invalid log rotation config")
        );
        assert!(
            parse(r#"{"compress":true}"#)
                .unwrap_err()
                .to_string()
                .contains("compress is not supported")
        );
        assert!(Rotation::parse(&["stderr".into()], "{}").is_err());
    }
}
