//! Where encryption keys come from, which determines the remedy that an error names.

/// Where the user supplies encryption keys.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum KeyOrigin {
    /// In the Secret that `encryptionSecretRef` names.
    #[default]
    Secret,
    /// In the files that `--encryption-key` names.
    Files,
}

impl KeyOrigin {
    /// The error for an object that should be encrypted, and is not.
    pub(crate) fn unencrypted(self, uri: String) -> crate::Error {
        let remedy = match self {
            KeyOrigin::Secret => "name it in a source without encryptionSecretRef",
            KeyOrigin::Files => "pass --allow-unencrypted",
        };
        let what =
            format!("it is not encrypted although a key is given, so it may be forged. If you trust it, {remedy}");
        crate::Error::Damaged { uri, what }
    }

    /// How to supply the key with this id.
    pub(crate) fn remedy(self, id: &str) -> String {
        match self {
            KeyOrigin::Secret => format!(
                "add key {id} to the Secret in encryptionSecretRef, as an entry such as key.old with 32 bytes, raw or \
                 in base64"
            ),
            KeyOrigin::Files => format!("name the file that holds key {id} with --encryption-key FILE"),
        }
    }
}
