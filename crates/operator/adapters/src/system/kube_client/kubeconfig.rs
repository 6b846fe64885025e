//! Reads kubeconfigs as kubectl does. kube rejects or misreads some that client-go accepts.

use kube::config::{Kubeconfig, KubeconfigError};
use secrecy::ExposeSecret;
use std::ffi::OsStr;
use std::path::PathBuf;

/// A placeholder for `proxy-url`, which keeps kube from reading `HTTPS_PROXY`.
pub(super) const NO_PROXY_URL: &str = "/unset";

/// Merges the files in `KUBECONFIG`, or reads the default file.
pub(super) fn read(variable: Option<&OsStr>) -> Result<Kubeconfig, KubeconfigError> {
    // Files that do not exist are skipped. If none does, kube reports the first.
    let listed = std::env::split_paths(variable.unwrap_or_default());
    let files: Vec<PathBuf> = listed.filter(|file| file.exists()).collect();
    if files.is_empty() {
        return Kubeconfig::read().map_err(|error| without_excerpt(error, "~/.kube/config".into()));
    }
    files.iter().try_fold(Kubeconfig::default(), |merged, file| {
        let mut next = read_file(file)?;
        next.current_context.take_if(|name| name.is_empty());
        merged.merge(next)
    })
}

pub fn read_file(file: &std::path::Path) -> Result<Kubeconfig, KubeconfigError> {
    Kubeconfig::read_from(file).map_err(|error| without_excerpt(error, file.to_owned()))
}

/// A syntax error quotes lines of the file, which may contain a token.
fn without_excerpt(error: KubeconfigError, file: PathBuf) -> KubeconfigError {
    let KubeconfigError::Parse(syntax) = &error else {
        return error;
    };
    let first_line = syntax.to_string().lines().next().unwrap_or_default().to_owned();
    KubeconfigError::ReadConfig(std::io::Error::other(first_line), file)
}

/// Rewrites a kubeconfig so that kube interprets it as client-go does. In particular, Go treats an empty string as an
/// unset field.
pub(super) fn normalize(file: &mut Kubeconfig) {
    let drop_if_empty = |text: &mut Option<String>| drop(text.take_if(|text| text.is_empty()));
    // kube has already made an empty path absolute, which gives the kubeconfig's directory.
    let drop_if_no_file = |path: &mut Option<String>| {
        path.take_if(|path| path.is_empty() || std::path::Path::new(path).is_dir());
    };

    for cluster in file.clusters.iter_mut().filter_map(|named| named.cluster.as_mut()) {
        drop_if_no_file(&mut cluster.certificate_authority);
        drop_if_empty(&mut cluster.certificate_authority_data);
        drop_if_empty(&mut cluster.tls_server_name);
        drop_if_empty(&mut cluster.proxy_url);
        // The placeholder keeps kube from reading `HTTPS_PROXY`.
        cluster.proxy_url.get_or_insert_with(|| NO_PROXY_URL.to_owned());
        // Go's decoder ignores line breaks.
        if let Some(data) = &mut cluster.certificate_authority_data {
            data.retain(|letter| !letter.is_ascii_whitespace());
        }
    }

    for context in file.contexts.iter_mut().filter_map(|named| named.context.as_mut()) {
        drop_if_empty(&mut context.namespace);
        drop_if_empty(&mut context.user);
    }

    for user in file.auth_infos.iter_mut().filter_map(|named| named.auth_info.as_mut()) {
        for path in [&mut user.client_certificate, &mut user.client_key, &mut user.token_file] {
            drop_if_no_file(path);
        }
        for text in [
            &mut user.client_certificate_data,
            &mut user.username,
            &mut user.impersonate,
        ] {
            drop_if_empty(text);
        }
        for secret in [&mut user.client_key_data, &mut user.token, &mut user.password] {
            secret.take_if(|secret| secret.expose_secret().is_empty());
        }

        // kube panics if a header has a line break.
        user.token = user.token.take().map(|token| token.expose_secret().trim().into());
        // Go prefers the file to `token`, and trims its content.
        if let Some(text) = user
            .token_file
            .as_ref()
            .and_then(|path| std::fs::read_to_string(path).ok())
        {
            user.token = None;
            // kube would not trim the file, so it gets the trimmed token instead.
            if text.trim() != text {
                (user.token, user.token_file) = (Some(text.trim().into()), None);
            }
        }
    }
}

/// Adds the scheme to a `server` that has none: https if there are TLS settings.
pub(super) fn complete_server(config: &mut kube::Config) {
    let user = &config.auth_info;
    let uses_tls = config.root_cert.is_some()
        || config.accept_invalid_certs
        || user.client_certificate.is_some()
        || user.client_certificate_data.is_some();
    let completed = format!("{}://{}", if uses_tls { "https" } else { "http" }, config.cluster_url);
    if let (None, Ok(url)) = (config.cluster_url.scheme(), completed.parse()) {
        config.cluster_url = url;
    }
}

#[test]
fn token_file_is_trimmed_and_preferred() {
    let token = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&token, "from-file\n").unwrap();
    let text = format!(
        "users: [{{name: a, user: {{token: inline, tokenFile: {:?}}}}}]",
        token.path()
    );
    let mut file = Kubeconfig::from_yaml(&text).unwrap();
    normalize(&mut file);
    let user = file.auth_infos.remove(0).auth_info.unwrap();
    assert_eq!(user.token.unwrap().expose_secret(), "from-file");
}

#[test]
fn syntax_error_does_not_show_a_token() {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, "users:\n- {name: a, user: {token: hidden}}\nusers: []\n").unwrap();
    let error = anyhow::Error::from(read(Some(file.path().as_os_str())).unwrap_err());
    assert!(!format!("{error:#}").contains("hidden"), "{error:#}");
}
