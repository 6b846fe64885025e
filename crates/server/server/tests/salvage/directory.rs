//! A copy in memory of the data directory of a killed member, and the ways to damage it.

use std::fs;
use std::path::Path;

use rand::RngExt;
use rand::rngs::StdRng;

pub const PAGE: usize = 4096;

#[derive(Clone, PartialEq)]
pub struct Directory {
    pub database: Vec<u8>,
    /// The last segment of the log. Earlier ones count as purged.
    pub segment_name: String,
    pub segment: Vec<u8>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Damage {
    FlippedBit,
    ZeroedPages,
    Truncated,
    NewerMeta,
    BothMetas,
    BothMetasAndPages,
    TornLog,
    ZeroedLogPage,
    PagesAndTornLog,
    PagesAndLogPage,
}

impl Damage {
    /// The damages that can be recognized without checksums.
    pub const ALL: [Damage; 9] = [
        Damage::ZeroedPages,
        Damage::Truncated,
        Damage::NewerMeta,
        Damage::BothMetas,
        Damage::BothMetasAndPages,
        Damage::TornLog,
        Damage::ZeroedLogPage,
        Damage::PagesAndTornLog,
        Damage::PagesAndLogPage,
    ];
}

/// Reads a file without most of its preallocated space.
fn read_used(path: &Path) -> Vec<u8> {
    let mut data = fs::read(path).unwrap();
    let pages = data.chunks(PAGE).rposition(|page| *page != [0; PAGE][..page.len()]);
    data.truncate((pages.unwrap_or(0) + 2) * PAGE);
    data
}

impl Directory {
    pub fn read(data_dir: &Path) -> Directory {
        let wal_dir = data_dir.join("member/wal");
        let names = fs::read_dir(&wal_dir)
            .unwrap()
            .map(|entry| entry.unwrap().file_name().into_string().unwrap());
        let segment_name = names.filter(|name| name.ends_with(".wal")).max().unwrap();
        Directory {
            database: read_used(&data_dir.join("member/snap/db")),
            segment: read_used(&wal_dir.join(&segment_name)),
            segment_name,
        }
    }

    pub fn write(&self, data_dir: &Path) {
        for (path, data) in self.files() {
            let path = data_dir.join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, data).unwrap();
        }
    }

    pub fn files(&self) -> [(String, &[u8]); 2] {
        [
            ("member/snap/db".into(), &self.database),
            (format!("member/wal/{}", self.segment_name), &self.segment),
        ]
    }

    pub fn damage(&mut self, damage: Damage, rng: &mut StdRng) {
        let pages = self.database.len() / PAGE;
        let log_len = self.segment.iter().rposition(|byte| *byte != 0).unwrap();
        let mut both = |first, second| {
            self.damage(first, rng);
            self.damage(second, rng);
        };
        match damage {
            Damage::BothMetasAndPages => both(Damage::BothMetas, Damage::ZeroedPages),
            Damage::PagesAndTornLog => both(Damage::ZeroedPages, Damage::TornLog),
            Damage::PagesAndLogPage => both(Damage::ZeroedPages, Damage::ZeroedLogPage),
            Damage::ZeroedPages => {
                for _ in 0..rng.random_range(1..=8) {
                    self.database[rng.random_range(2..pages) * PAGE..][..PAGE].fill(0);
                }
            }
            Damage::FlippedBit => self.database[rng.random_range(0..pages * PAGE)] ^= 1 << rng.random_range(0..8),
            Damage::Truncated => self.database.truncate(rng.random_range(2 * PAGE..pages * PAGE)),
            Damage::NewerMeta => {
                let txid =
                    |page: &usize| u64::from_le_bytes(self.database[page * PAGE + 64..][..8].try_into().unwrap());
                let newer = (0..2).max_by_key(txid).unwrap();
                self.database[newer * PAGE..][..PAGE].fill(0);
            }
            Damage::BothMetas => self.database[..2 * PAGE].fill(0),
            Damage::TornLog => {
                // Zeros from exactly the end of a record on cannot be distinguished from a shorter log.
                let is_in_record = |at: &usize| !at.is_multiple_of(8) && !self.segment[at - 1..=*at].contains(&0);
                let at = (log_len - rng.random_range(100..20_000)..).find(is_in_record).unwrap();
                if rng.random() {
                    self.segment.truncate(at)
                } else {
                    self.segment[at..].fill(0)
                }
            }
            Damage::ZeroedLogPage => self.segment[rng.random_range(0..log_len / PAGE - 1) * PAGE..][..PAGE].fill(0),
        }
    }
}
