//! Reads values from the XML responses of object stores.

use quick_xml::Reader;
use quick_xml::events::Event;

/// The unescaped text of the first element with this name, in any namespace.
pub(crate) fn element(document: &str, name: &str) -> Option<String> {
    let mut reader = Reader::from_str(document);
    loop {
        match reader.read_event().ok()? {
            Event::Start(start) if start.local_name().as_ref() == name => {
                let text = reader.read_text(start.name()).ok()?;
                return Some(quick_xml::escape::unescape(text.trim()).ok()?.into_owned());
            }
            Event::Eof => return None,
            _ => {}
        }
    }
}

/// Whether the document ends inside its root element. Parsers accept that, and only the HTTP layer would notice it, if
/// the response has a length.
pub(crate) fn is_cut(document: &[u8]) -> bool {
    let (mut reader, mut depth) = (Reader::from_reader(document), 0_usize);
    loop {
        match reader.read_event() {
            Ok(Event::Start(_)) => depth += 1,
            Ok(Event::End(_)) => depth = depth.saturating_sub(1),
            Ok(Event::Eof) | Err(_) => return depth > 0,
            Ok(_) => {}
        }
    }
}

#[test]
fn every_prefix_inside_the_root_is_cut() {
    let document = b"<R><Key>a&amp;b</Key><Empty/></R>";
    assert!((3..document.len()).all(|length| is_cut(&document[..length])));
    assert!(!is_cut(document));
}

#[test]
fn elements_may_have_attributes_and_escapes() {
    let document = r#"<R><!-- <Token>no</Token> --><s:Token xmlns:s="x"> a&#43;b&amp; </s:Token></R>"#;
    assert_eq!(element(document, "Token").as_deref(), Some("a+b&"));
    assert_eq!(element(document, "Code"), None);
}
