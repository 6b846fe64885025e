//! Reads values from the XML responses of object stores.

use quick_xml::Reader;
use quick_xml::events::Event;

/// The unescaped text of the first element with this name, in any namespace.
pub(super) fn element(document: &str, name: &str) -> Option<String> {
    let mut reader = Reader::from_str(document);
    loop {
        match reader.read_event().ok()? {
            Event::Start(start) if start.local_name().as_ref() == name.as_bytes() => {
                let text = reader.read_text(start.name()).ok()?.decode().ok()?;
                return Some(quick_xml::escape::unescape(text.trim()).ok()?.into_owned());
            }
            Event::Eof => return None,
            _ => {}
        }
    }
}

#[test]
fn elements_may_have_attributes_and_escapes() {
    let document = r#"<R><!-- <Token>no</Token> --><s:Token xmlns:s="x"> a&#43;b&amp; </s:Token></R>"#;
    assert_eq!(element(document, "Token").as_deref(), Some("a+b&"));
    assert_eq!(element(document, "Code"), None);
}
