//! Lists every field and variant of a type, each with a document that contains it.

use super::probe::{Finding, Step};
use serde_json::{Value, json};

pub type Prober = fn(&[Step], Option<&Value>) -> Finding;

/// Describes a part that a probe cannot enter.
pub enum Hint {
    Type(Prober),
    /// A valid value. [`super::literals`] pins its fields.
    Literal(Value),
}

pub struct Field {
    pub path: String,
    pub kind: String,
    /// A value of the enclosing type that has this field, and otherwise only required ones.
    pub example: Value,
}

/// A position in a type.
#[derive(Clone)]
pub struct Cursor {
    path: String,
    prober: Prober,
    steps: Vec<Step>,
    hints: fn(&str) -> Option<Hint>,
}

impl Cursor {
    pub fn new(name: &str, prober: Prober, hints: fn(&str) -> Option<Hint>) -> Cursor {
        Cursor {
            path: name.to_owned(),
            prober,
            steps: Vec::new(),
            hints,
        }
    }

    /// The value at this position, followed by everything inside it.
    pub fn fields(&self) -> Vec<Field> {
        match (self.hints)(&self.path) {
            Some(Hint::Type(prober)) => Cursor::new(&self.path, prober, self.hints).probed_fields(),
            Some(Hint::Literal(example)) => vec![self.field("literal", example)],
            None => self.probed_fields(),
        }
    }

    fn probed_fields(&self) -> Vec<Field> {
        let (kind, inner) = match (self.prober)(&self.steps, None) {
            Finding::Scalar(kind) => return vec![self.field(kind, self.scalar())],
            Finding::Unit => return vec![self.field("unit", Value::Null)],
            Finding::Struct(names) => return self.struct_fields(names),
            Finding::Enum(names) => ("enum", names.iter().flat_map(|name| self.variant(name)).collect()),
            Finding::Tuple(length) => ("tuple", self.tuple_fields(length)),
            Finding::List => (
                "list",
                wrap(self.child("*", Step::Element(Vec::new())), |item| json!([item])),
            ),
            Finding::Map => (
                "map",
                wrap(self.child("*", Step::Key(TEXT)), |item| json!({ TEXT: item })),
            ),
            other => panic!(
                "cannot list the fields of {} ({other}): add a hint in fields.rs",
                self.path
            ),
        };
        [self.field(kind, inner[0].example.clone())]
            .into_iter()
            .chain(inner)
            .collect()
    }

    fn struct_fields(&self, names: &[&'static str]) -> Vec<Field> {
        let mut children = Vec::from_iter(names.iter().map(|name| (*name, self.child(name, Step::Key(name)))));
        let mut minimal = json!({});
        while let Finding::Rejected(error) = (self.prober)(&self.steps, Some(&minimal)) {
            let missing = children
                .iter_mut()
                .find(|(name, _)| error == format!("missing field `{name}`"));
            let (name, fields) = missing.unwrap_or_else(|| panic!("{}: {error}", self.path));
            minimal[*name] = fields[0].example.clone();
            fields[0].kind += ", required";
        }

        let mut all = vec![self.field("struct", minimal.clone())];
        for (name, fields) in children {
            all.extend(wrap(fields, |value| with(&minimal, name, value)));
        }
        all
    }

    fn tuple_fields(&self, length: usize) -> Vec<Field> {
        let (mut elements, mut children) = (Vec::new(), Vec::new());
        for index in 0..length {
            let mut fields = self.child(&index.to_string(), Step::Element(elements.clone()));
            fields[0].kind += ", required";
            elements.push(fields[0].example.clone());
            children.push((index, fields));
        }
        let tuple = Value::Array(elements);
        let embed = |(index, fields)| wrap(fields, |value| with(&tuple, index, value));
        children.into_iter().flat_map(embed).collect()
    }

    fn variant(&self, name: &'static str) -> Vec<Field> {
        wrap(self.child(name, Step::Key(name)), |content| match content {
            Value::Null => json!(name),
            content => json!({ name: content }),
        })
    }

    /// No candidate is an empty value, which a writer may omit.
    fn scalar(&self) -> Value {
        let candidates = [
            json!(true),
            json!(1.5),
            json!(7),
            json!(TEXT),
            json!("3.7"),
            json!("2020-01-01T00:00:00Z"),
        ];
        let accepted = candidates.into_iter().find(|value| self.accepts(value));
        accepted.unwrap_or_else(|| panic!("{} accepts no example: add a hint in fields.rs", self.path))
    }

    fn accepts(&self, value: &Value) -> bool {
        matches!((self.prober)(&self.steps, Some(value)), Finding::Accepted)
    }

    fn child(&self, name: &str, step: Step) -> Vec<Field> {
        assert!(
            self.steps.len() < 32,
            "{} is recursive: add a hint in fields.rs",
            self.path
        );
        let mut child = self.clone();
        child.path = format!("{}.{name}", self.path);
        child.steps.push(step);
        child.fields()
    }

    fn field(&self, kind: &str, example: Value) -> Field {
        let nullable = if self.accepts(&Value::Null) { " or null" } else { "" };
        Field {
            path: self.path.clone(),
            kind: format!("{kind}{nullable}"),
            example,
        }
    }
}

/// Also valid as a revision and as a hexadecimal id.
const TEXT: &str = "1234567812345678";

fn wrap(mut fields: Vec<Field>, enclose: impl Fn(Value) -> Value) -> Vec<Field> {
    for field in &mut fields {
        field.example = enclose(field.example.take());
    }
    fields
}

fn with(container: &Value, index: impl serde_json::value::Index, value: Value) -> Value {
    let mut container = container.clone();
    container[index] = value;
    container
}
