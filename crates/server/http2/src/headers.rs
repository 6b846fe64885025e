//! What a header block must look like to be a request (RFC 9113, section 8).

use bytes::Bytes;

use crate::hpack::{self, Decoder, Field, Fields};

/// The head of the newest request.
#[derive(Debug, Default)]
pub struct RequestHead {
    pub method: Bytes,
    pub scheme: Bytes,
    /// Empty if the client has sent a `host` field instead.
    pub authority: Bytes,
    pub path: Bytes,
    fields: Fields,
    /// [`RequestHead::read`] has accepted these fields.
    is_read: bool,
    /// The number of pseudo-header fields, which come first.
    pseudo: usize,
    pub(crate) content_length: Option<u64>,
}

impl RequestHead {
    /// Without pseudo-header fields.
    pub fn fields(&self) -> &[Field] {
        &self.fields.list[self.pseudo..]
    }

    /// The first value of a field.
    pub fn get(&self, name: &str) -> Option<&Bytes> {
        let field = self.fields().iter().find(|field| field.name == name);
        field.map(|field| &field.value)
    }

    /// Replaces the fields with those of a header block.
    pub(crate) fn decode(&mut self, decoder: &mut Decoder, block: &[u8], size_max: usize) -> Result<(), hpack::Error> {
        let result = decoder.decode(block, size_max, &mut self.fields);
        self.is_read &= self.fields.is_repeated;
        result
    }

    pub(crate) fn is_truncated(&self) -> bool {
        self.fields.is_truncated
    }

    pub(crate) fn starts_with_pseudo_field(&self) -> bool {
        self.fields.list.first().is_some_and(is_pseudo)
    }

    /// Reads the pseudo-header fields.
    ///
    /// # Errors
    /// The fields are no request.
    pub(crate) fn read(&mut self) -> Result<(), &'static str> {
        if self.is_read {
            return Ok(());
        }
        for text in [&mut self.method, &mut self.scheme, &mut self.authority, &mut self.path] {
            text.clear();
        }
        let fields = &self.fields.list;
        self.pseudo = fields.iter().take_while(|field| is_pseudo(field)).count();
        for field in &fields[..self.pseudo] {
            let text = match field.name.as_ref() {
                b":method" => &mut self.method,
                b":scheme" => &mut self.scheme,
                b":authority" => &mut self.authority,
                b":path" => &mut self.path,
                _ => return Err("a request has an unknown pseudo-header field"),
            };
            if !text.is_empty() {
                return Err("a request has a pseudo-header field twice");
            }
            text.clone_from(&field.value);
        }
        if self.method.is_empty() || self.scheme.is_empty() || self.path.is_empty() {
            return Err("a request lacks its method, scheme or path");
        }
        self.content_length = check_fields(&fields[self.pseudo..])?;
        self.is_read = true;
        Ok(())
    }

    /// Checks the fields after a request's body.
    pub(crate) fn check_trailers(&self) -> Result<(), &'static str> {
        check_fields(&self.fields.list).map(drop)
    }
}

fn is_pseudo(field: &Field) -> bool {
    field.name.first() == Some(&b':')
}

/// Returns the content length.
fn check_fields(fields: &[Field]) -> Result<Option<u64>, &'static str> {
    let mut content_length = None;
    for Field { name, value } in fields {
        if name.is_empty() || !name.iter().copied().all(is_name_byte) {
            return Err("a header field name has an invalid character");
        }
        if value.iter().any(|byte| matches!(byte, b'\0' | b'\r' | b'\n')) {
            return Err("a header field value has an invalid character");
        }
        match name.as_ref() {
            b"connection" | b"proxy-connection" | b"keep-alive" | b"transfer-encoding" | b"upgrade" => {
                return Err("a request has a connection-specific header field");
            }
            b"te" if value != "trailers" => return Err("the header field te has a value other than trailers"),
            b"content-length" => {
                let length = std::str::from_utf8(value).ok().and_then(|text| text.parse().ok());
                content_length = Some(length.ok_or("the content length is not a number")?);
            }
            _ => {}
        }
    }
    Ok(content_length)
}

/// Pseudo-header fields after other fields fail here, because of their colon.
fn is_name_byte(byte: u8) -> bool {
    matches!(
        byte,
        b'a'..=b'z' | b'0'..=b'9' | b'-' | b'_' | b'.' | b'!' | b'#' | b'$' | b'%' | b'&'
            | b'\'' | b'*' | b'+' | b'^' | b'`' | b'|' | b'~'
    )
}
