//! Finds the pages of a database by kind and bucket, independently of the server's parser, and damages one.

use std::collections::BTreeMap;
use std::fmt;
use std::os::unix::fs::FileExt;
use std::path::Path;

use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, IteratorRandom};
use test_support::wait_for;

use super::group::read_used;

pub const PAGE: usize = 4096;

#[derive(Debug, Clone, Copy)]
pub enum Damage {
    FlippedBit,
    Zeroed,
    /// The page has earlier contents, as after a lost write.
    Stale,
    /// The page has the contents of another one.
    Misplaced,
}

impl Damage {
    pub const ALL: [Damage; 4] = [Damage::FlippedBit, Damage::Zeroed, Damage::Stale, Damage::Misplaced];
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Place {
    kind: &'static str,
    /// The root bucket contains all small buckets.
    bucket: Option<String>,
}

impl Place {
    pub fn is_in_tree(&self) -> bool {
        self.bucket.is_some()
    }
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} page", self.kind)?;
        self.bucket.iter().try_for_each(|bucket| write!(f, " of {bucket}"))
    }
}

/// The place of each page. `None` if a commit has changed the file while it was read.
fn places(file: &[u8]) -> Option<Vec<Place>> {
    let number = |at: usize| Some(u32::from_le_bytes(file.get(at..at + 4)?.try_into().ok()?) as usize);
    let outside = |kind| Place { kind, bucket: None };
    let meta = [0, PAGE].into_iter().max_by_key(|meta| number(meta + 64))?;
    let mut places = vec![outside("free"); number(meta + 56)?.min(file.len() / PAGE)];
    places[..2].fill(outside("meta"));
    let mut pending = vec![(number(meta + 32)?, "root".to_owned())];
    while let Some((id, bucket)) = pending.pop() {
        places.get(id).filter(|place| !place.is_in_tree())?;
        let (at, place) = (id * PAGE, |kind| Place {
            kind,
            bucket: Some(bucket.clone()),
        });
        let is_branch = file[at + 8] == 1;
        places.get_mut(id..=id + number(at + 12)?)?.fill(place("overflow"));
        places[id] = place(if is_branch { "branch" } else { "leaf" });
        for element in (1..=number(at + 10)? & 0xFFFF).map(|index| at + 16 * index) {
            if is_branch {
                pending.push((number(element + 8)?, bucket.clone()));
            } else if number(element)? == 1 {
                let key = element + number(element + 4)?;
                let value = key + number(element + 8)?;
                if number(value)? != 0 {
                    pending.push((number(value)?, String::from_utf8_lossy(&file[key..value]).into()));
                }
            }
        }
    }
    Some(places)
}

/// Half of the damages hit each page equally often, and the others each place.
pub fn damage(path: &Path, earlier: &[u8], damage: Damage, rng: &mut StdRng) -> Place {
    let (file, places) = wait_for("the database is consistent", || {
        let file = read_used(path);
        places(&file).map(|places| (file, places))
    });
    let mut by_place: BTreeMap<&Place, Vec<usize>> = BTreeMap::new();
    for (id, place) in places.iter().enumerate() {
        by_place.entry(place).or_default().push(id);
    }
    let pages: Vec<&[u8]> = file.chunks(PAGE).take(places.len()).collect();
    loop {
        let id = if rng.random() {
            rng.random_range(0..pages.len())
        } else {
            *by_place.values().choose(rng).unwrap().choose(rng).unwrap()
        };
        let mut page = pages[id].to_vec();
        match damage {
            Damage::FlippedBit => {
                let last_used = page.iter().rposition(|byte| *byte != 0).unwrap_or(0);
                page[rng.random_range(0..=last_used)] ^= 1 << rng.random_range(0..8);
            }
            Damage::Zeroed => page.fill(0),
            Damage::Stale => page.copy_from_slice(earlier.chunks_exact(PAGE).nth(id).unwrap_or(pages[id])),
            Damage::Misplaced => page.copy_from_slice(pages.choose(rng).unwrap()),
        }
        if page != pages[id] {
            overwrite(path, id * PAGE, &page);
            return places[id].clone();
        }
    }
}

pub fn overwrite(path: &Path, offset: usize, data: &[u8]) {
    let file = std::fs::File::options().write(true).open(path).unwrap();
    file.write_all_at(data, offset as u64).unwrap();
}
