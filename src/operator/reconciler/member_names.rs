//! Names of new members. A name is never reused.

/// Unused names that stay the same until they are taken, so that a repeated plan names the same member.
#[derive(Debug, Default)]
pub struct FreshNames(Vec<String>);

impl FreshNames {
    pub fn list(
        &mut self,
        count: usize,
        is_used: impl Fn(&str) -> bool,
        mut generate: impl FnMut() -> String,
    ) -> Vec<String> {
        self.0.retain(|name| !is_used(name));
        while self.0.len() < count {
            let name = generate();
            if !is_used(&name) && !self.0.contains(&name) {
                self.0.push(name);
            }
        }
        self.0.clone()
    }
}

/// Five characters without vowels and look-alikes, as in pod names: about 14 million suffixes.
pub fn suffix(mut number: u64) -> String {
    const ALPHABET: &[u8; 27] = b"bcdfghjklmnpqrstvwxz2456789";
    (0..5)
        .map(|_| {
            let character = ALPHABET[usize::try_from(number % 27).unwrap_or(0)];
            number /= 27;
            char::from(character)
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_stable_until_they_are_used() {
        let (mut names, mut number) = (FreshNames::default(), 0);
        let mut generate = || {
            number += 1;
            format!("db-{}", suffix(number))
        };
        let first = names.list(2, |_| false, &mut generate);
        assert_eq!(names.list(2, |_| false, &mut generate), first);
        let second = names.list(2, |name| name == first[0], &mut generate);
        assert_eq!(second[0], first[1]);
        assert!(!second.contains(&first[0]));
    }
}
