//! Prometheus' text format 0.0.4: `# HELP`, `# TYPE`, samples. A family without samples is omitted, as client_golang
//! does.

use std::collections::BTreeMap;
use std::fmt::Write;

/// The `# TYPE` of a family.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    Counter,
    Gauge,
    Histogram,
}

impl Kind {
    fn name(self) -> &'static str {
        match self {
            Kind::Counter => "counter",
            Kind::Gauge => "gauge",
            Kind::Histogram => "histogram",
        }
    }
}

/// Accepts families in any order and writes them sorted by name.
#[derive(Debug, Default)]
pub struct TextEncoder {
    families: BTreeMap<&'static str, String>,
}

impl TextEncoder {
    /// Starts a family; one with the same name is replaced.
    pub fn family(&mut self, name: &'static str, kind: Kind, help: &'static str) -> FamilyEncoder<'_> {
        FamilyEncoder {
            name,
            kind,
            help,
            text: self.families.entry(name).and_modify(String::clear).or_default(),
        }
    }

    /// Writes a family of one sample without labels.
    pub fn single(&mut self, name: &'static str, kind: Kind, help: &'static str, value: f64) {
        self.family(name, kind, help).sample("", &[], value);
    }

    pub fn finish(self) -> String {
        self.families.into_values().collect()
    }
}

#[derive(Debug)]
pub struct FamilyEncoder<'a> {
    name: &'static str,
    kind: Kind,
    help: &'static str,
    text: &'a mut String,
}

impl FamilyEncoder<'_> {
    /// Writes one line. `suffix` is appended to the family's name.
    pub fn sample(&mut self, suffix: &str, labels: &[(&str, &str)], value: f64) {
        if self.text.is_empty() {
            let help = self.help.replace('\\', "\\\\").replace('\n', "\\n");
            // Writing to a String cannot fail.
            let _ = write!(
                self.text,
                "# HELP {0} {help}\n# TYPE {0} {1}\n",
                self.name,
                self.kind.name()
            );
        }
        self.text.extend([self.name, suffix]);
        for (i, (label, value)) in labels.iter().enumerate() {
            self.text.extend([if i == 0 { "{" } else { "," }, label, "=\""]);
            for character in value.chars() {
                match character {
                    '\n' => self.text.push_str("\\n"),
                    '\\' | '"' => self.text.extend(['\\', character]),
                    _ => self.text.push(character),
                }
            }
            self.text.push('"');
        }
        self.text.push_str(if labels.is_empty() { " " } else { "} " });
        let _ = match value {
            value if value.is_infinite() => write!(self.text, "{}Inf", if value > 0.0 { '+' } else { '-' }),
            value => write!(self.text, "{value}"),
        };
        self.text.push('\n');
    }

    /// Writes a histogram. `counts` is not cumulative and has one more element than `bounds`, for larger values.
    pub fn histogram(&mut self, labels: &[(&str, &str)], bounds: &[f64], counts: &[u64], sum: f64) {
        let mut cumulative = 0;
        for (i, count) in counts.iter().enumerate() {
            cumulative += count;
            let bound = bounds.get(i).map_or_else(|| "+Inf".to_owned(), ToString::to_string);
            let mut labels = labels.to_vec();
            labels.push(("le", &bound));
            self.sample("_bucket", &labels, cumulative as f64);
        }
        self.sample("_sum", labels, sum);
        self.sample("_count", labels, cumulative as f64);
    }
}
