//! Buckets: named trees of keys and values (bbolt bucket.go).
//!
//! A bucket is stored as a value in the tree of its parent bucket. The value starts with a 16-byte header: root page
//! u64 and sequence u64. If the root page is 0, the bucket is inline and a leaf page without padding follows the
//! header. Otherwise the digest of the root page may follow (see `link`).

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::iter;
use std::ops::Bound;

use bytes::Bytes;
use disk::Disk;

use crate::cursor::{Cursor, TreeCursor};
use crate::db::Shared;
use crate::error::{Error, lossy};
use crate::link::{Digest, Link};
use crate::page::{self, Kind, Page};
use crate::read::MAX_DEPTH;
use crate::sweep::Sweep;

/// Size of a bucket header.
pub(crate) const BUCKET_HEADER: usize = 16;

/// Uncommitted changes of a bucket, by key. `None` deletes the key.
pub(crate) type Overlay = BTreeMap<Bytes, Option<Bytes>>;

/// The stored value of a bucket.
#[derive(Debug, Clone)]
pub(crate) struct BucketHeader {
    pub root: Root,
    pub sequence: u64,
}

impl BucketHeader {
    /// Parses a header found on page `page`.
    pub fn read(page: u64, value: &Bytes) -> Result<BucketHeader, Error> {
        if value.len() < BUCKET_HEADER {
            return Err(Error::corrupt(
                page,
                format!("invalid bucket header of {} bytes", value.len()),
            ));
        }
        let root = match root_link(value) {
            None => {
                let inline = Page::parse(Link::unverified(0), value.slice(BUCKET_HEADER..))
                    .map_err(|error| Error::corrupt(page, format!("invalid inline bucket: {error}")))?;
                if inline.kind != Kind::Leaf || inline.overflow != 0 {
                    return Err(Error::corrupt(page, "inline bucket is not a plain leaf"));
                }
                Root::Inline(inline)
            }
            Some(link) => Root::Page(link),
        };
        Ok(BucketHeader {
            root,
            sequence: page::u64_at(value, 8),
        })
    }

    pub fn tree(&self) -> Root {
        self.root.clone()
    }

    /// The root page, unless the bucket is inline.
    pub fn link(&self) -> Option<Link> {
        match self.root {
            Root::Page(link) => Some(link),
            Root::Inline(_) => None,
        }
    }
}

/// The root page in the stored value of a bucket, unless the bucket is inline or the value is too short.
pub(crate) fn root_link(value: &[u8]) -> Option<Link> {
    let digest = Digest::read(value.get(BUCKET_HEADER..)?);
    let id = page::u64_at(value, 0);
    (id != 0).then_some(Link { id, digest })
}

/// The stored value of a bucket with another root page. `value` must have a [`root_link`].
pub(crate) fn with_root(value: &[u8], root: Link) -> Bytes {
    [
        &root.id.to_le_bytes(),
        &value[8..BUCKET_HEADER],
        &Digest::encode(root.digest),
    ]
    .concat()
    .into()
}

/// The page that an element refers to: the child of a branch, or the root of a bucket.
pub(crate) fn link_at(page: &Page, index: usize) -> Result<Option<Link>, Error> {
    Ok(match page.kind {
        Kind::Branch => Some(page.child(index)),
        Kind::Leaf if page.is_bucket(index) => BucketHeader::read(page.id, &page.value_bytes(index))?.link(),
        Kind::Leaf => None,
    })
}

/// The root of a tree.
#[derive(Debug, Clone)]
pub(crate) enum Root {
    Page(Link),
    Inline(Page),
}

/// A tree in a snapshot.
#[derive(Debug)]
pub(crate) struct Tree<'tx, D: Disk> {
    pub shared: &'tx Shared<D>,
    pub high_water: u64,
    pub root: Root,
}

impl<D: Disk> Clone for Tree<'_, D> {
    fn clone(&self) -> Self {
        Tree {
            shared: self.shared,
            high_water: self.high_water,
            root: self.root.clone(),
        }
    }
}

impl<D: Disk> Tree<'_, D> {
    pub fn page(&self, link: Link) -> Result<Page, Error> {
        self.shared.page(link, self.high_water)
    }

    pub fn root_page(&self) -> Result<Page, Error> {
        match &self.root {
            Root::Page(link) => self.page(*link),
            Root::Inline(page) => Ok(page.clone()),
        }
    }

    /// Returns the leaf that may contain a key. The caller looks up the `following` keys next.
    fn leaf_of(&self, key: &[u8], following: impl Iterator<Item: AsRef<[u8]>>) -> Result<Page, Error> {
        let leaf = match self.locate(key)? {
            Leaf::Read(page) => page,
            Leaf::Unread(link) => self.leaf_before(link, following)?,
        };
        leaf.ensure_leaf()?;
        Ok(leaf)
    }

    /// Only a digest shows that a page is a leaf before it is read.
    pub fn is_known_leaf(&self, link: Link) -> bool {
        link.is_plain_leaf() && self.shared.trusts_digests()
    }

    /// Reads a leaf. The leaves of the `following` keys are read next.
    fn leaf_before(&self, link: Link, following: impl Iterator<Item: AsRef<[u8]>>) -> Result<Page, Error> {
        // An error occurs again when that key is looked up.
        let following = following.map_while(|key| match self.locate(key.as_ref()) {
            Ok(Leaf::Unread(link)) => Some(link),
            Ok(Leaf::Read(_)) | Err(_) => None,
        });
        self.shared.page_before(link, following, self.high_water)
    }

    /// Descends to the leaf that may contain a key.
    fn locate(&self, key: &[u8]) -> Result<Leaf, Error> {
        let mut page = self.root_page()?;
        for _ in 0..=MAX_DEPTH {
            if page.kind == Kind::Leaf {
                return Ok(Leaf::Read(page));
            }
            let child = page.child(page.search_child(key));
            if self.is_known_leaf(child) {
                return Ok(Leaf::Unread(child));
            }
            page = self.page(child)?;
        }
        Err(Error::corrupt(page.id, "the tree is too deep, probably a cycle"))
    }
}

enum Leaf {
    Read(Page),
    Unread(Link),
}

/// A bucket as seen by its transaction.
#[derive(Debug)]
pub struct Bucket<'tx, D: Disk> {
    tree: Option<Tree<'tx, D>>,
    overlay: Option<&'tx Overlay>,
    /// The leaf of the last lookup. A leaf with two large values is not cached, and a list often needs both.
    last_leaf: RefCell<Option<Page>>,
}

impl<'tx, D: Disk> Bucket<'tx, D> {
    pub(crate) fn new(tree: Tree<'tx, D>) -> Bucket<'tx, D> {
        Bucket {
            tree: Some(tree),
            overlay: None,
            last_leaf: RefCell::default(),
        }
    }

    /// A bucket with uncommitted changes. A new bucket has no tree.
    pub(crate) fn overlaid(tree: Option<Tree<'tx, D>>, overlay: &'tx Overlay) -> Bucket<'tx, D> {
        Bucket {
            tree,
            overlay: Some(overlay),
            last_leaf: RefCell::default(),
        }
    }

    /// The value of a key. It keeps the memory of its page alive, so copy values that are kept for long.
    ///
    /// Errors: [`Error::IsBucket`] if the key is a nested bucket.
    pub fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Error> {
        self.get_before(key, iter::empty::<&[u8]>())
    }

    /// Like [`Bucket::get`], for a caller that looks up the `following` keys next. If the value is not cached, the
    /// first of them are read ahead.
    pub fn get_before(&self, key: &[u8], following: impl Iterator<Item: AsRef<[u8]>>) -> Result<Option<Bytes>, Error> {
        if let Some(change) = self.overlay.and_then(|overlay| overlay.get(key)) {
            return Ok(change.clone());
        }
        let Some(tree) = &self.tree else { return Ok(None) };
        if let Some(leaf) = &*self.last_leaf.borrow()
            && let Some(value) = leaf.get(key)?
        {
            return Ok(Some(value));
        }
        let leaf = tree.leaf_of(key, following)?;
        self.last_leaf.borrow_mut().insert(leaf).get(key)
    }

    /// Like [`Bucket::get`] for many keys, which must be sorted. Each key comes with a position, which `visit` gets
    /// with its value. The inner error is that of `visit`.
    pub fn get_sorted<K: AsRef<[u8]>, E>(
        &self,
        keys: impl Iterator<Item = (usize, K)>,
        mut visit: impl FnMut(usize, Option<Bytes>) -> Result<(), E>,
    ) -> Result<Result<(), E>, Error> {
        if let (Some(tree), None) = (&self.tree, self.overlay) {
            let root = tree.root_page()?;
            if root.kind == Kind::Branch {
                return tree.get_sorted(&root, keys, visit);
            }
        }
        for (position, key) in keys {
            if let Err(error) = visit(position, self.get(key.as_ref())?) {
                return Ok(Err(error));
            }
        }
        Ok(Ok(()))
    }

    /// A cursor over the keys and values in key order, without nested buckets.
    pub fn cursor(&self) -> Cursor<'tx, D> {
        Cursor::new(self.tree.clone().map(TreeCursor::new), self.overlay)
    }

    /// A scan in file order over the leaves that may have keys below `to`. `None` if the bucket needs a cursor, because
    /// it has uncommitted changes, a single leaf or no trusted checksums.
    pub fn sweep(&self, to: Option<&[u8]>) -> Result<Option<Sweep<'tx, D>>, Error> {
        match (&self.tree, self.overlay) {
            (Some(tree), None) => Sweep::new(tree, to),
            _ => Ok(None),
        }
    }

    /// The nested bucket `name`.
    pub fn bucket(&self, name: &[u8]) -> Result<Option<Bucket<'tx, D>>, Error> {
        let Some(tree) = &self.tree else { return Ok(None) };
        let Some(header) = find_bucket(tree, name)? else {
            return Ok(None);
        };
        let nested = Tree {
            root: header.tree(),
            ..tree.clone()
        };
        Ok(Some(Bucket::new(nested)))
    }

    /// The stored header of a nested bucket.
    pub(crate) fn stored_header(&self, name: &[u8]) -> Result<Option<BucketHeader>, Error> {
        self.tree.as_ref().map_or(Ok(None), |tree| find_bucket(tree, name))
    }

    /// The names of the nested buckets, sorted.
    pub fn buckets(&self) -> Result<Vec<Bytes>, Error> {
        let mut names = Vec::new();
        let Some(tree) = &self.tree else { return Ok(names) };
        let mut cursor = TreeCursor::new(tree.clone());
        let mut on_item = cursor.first()?;
        while on_item {
            let (page, index) = cursor.item();
            if page.is_bucket(index) {
                names.push(page.key_bytes(index));
            }
            on_item = cursor.next()?;
        }
        Ok(names)
    }
}

/// The header of a bucket nested in `tree`.
pub(crate) fn find_bucket<D: Disk>(tree: &Tree<'_, D>, name: &[u8]) -> Result<Option<BucketHeader>, Error> {
    let leaf = tree.leaf_of(name, iter::empty::<&[u8]>())?;
    match leaf.search(name) {
        (index, true) if leaf.is_bucket(index) => Ok(Some(BucketHeader::read(leaf.id, &leaf.value_bytes(index))?)),
        (_, true) => Err(Error::NotBucket { key: lossy(name) }),
        (_, false) => Ok(None),
    }
}

/// The first change after `from`.
pub(crate) fn change_after<'a>(overlay: &'a Overlay, from: Bound<&[u8]>) -> Option<(&'a Bytes, &'a Option<Bytes>)> {
    overlay.range::<[u8], _>((from, Bound::Unbounded)).next()
}

/// The last change before `to`.
pub(crate) fn change_before<'a>(overlay: &'a Overlay, to: Bound<&[u8]>) -> Option<(&'a Bytes, &'a Option<Bytes>)> {
    overlay.range::<[u8], _>((Bound::Unbounded, to)).next_back()
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use disk::MemoryDisk;

    use super::*;
    use crate::commit::CommitBuilder;
    use crate::page::BUCKET_FLAG;
    use crate::update::{Change, NewRoot};
    use crate::write::{WriteTx, header};
    use crate::{Db, Options};

    fn change(key: &str, flags: u32, value: Bytes) -> Change {
        Change {
            key: Bytes::copy_from_slice(key.as_bytes()),
            flags,
            value: Some(value),
        }
    }

    /// outer { big { 000..299 }, plain, small { a } }. etcd does not nest buckets, but bbolt can.
    fn nested(disk: &MemoryDisk) -> Db<MemoryDisk> {
        let db = Db::open(disk.clone(), Path::new("/db"), Options::default()).unwrap();
        let (mut writer, base) = WriteTx::begin(&db.shared).unwrap().into_parts();
        let mut commit = CommitBuilder::new(&db.shared, &mut writer, base);
        let many: Vec<Change> = (0..300)
            .map(|i| change(&format!("{i:03}"), 0, Bytes::from(vec![1; 100])))
            .collect();
        let big = commit.update(None, &many, 0.5, true).unwrap();
        assert!(matches!(big, NewRoot::Page(_)));
        let one = [change("a", 0, Bytes::from_static(b"1"))];
        let small = commit.update(None, &one, 0.5, true).unwrap();
        assert!(matches!(small, NewRoot::Inline(_)));
        let outer = [
            change("big", BUCKET_FLAG, header(&big, 7).unwrap()),
            change("plain", 0, Bytes::from_static(b"value")),
            change("small", BUCKET_FLAG, header(&small, 3).unwrap()),
        ];
        let outer = commit.update(None, &outer, 0.5, true).unwrap();
        assert!(
            matches!(outer, NewRoot::Page(_)),
            "a bucket with nested buckets must not be inline"
        );
        let top = [change("outer", BUCKET_FLAG, header(&outer, 0).unwrap())];
        let NewRoot::Page(root) = commit.update(Some(&Root::Page(base.root)), &top, 0.5, false).unwrap() else {
            panic!("the root tree must not be inline");
        };
        commit.finish(root).unwrap();
        drop(writer);
        db
    }

    #[test]
    fn supports_nested_buckets() {
        let disk = MemoryDisk::new(1);
        drop(nested(&disk));
        // Opening must find the nested trees to know which pages are free.
        let db = Db::open(disk, Path::new("/db"), Options::default()).unwrap();
        assert_eq!(db.check(), []);
        let tx = db.read().unwrap();
        let outer = tx.bucket(b"outer").unwrap().unwrap();
        assert_eq!(outer.buckets().unwrap(), ["big", "small"]);
        assert!(matches!(outer.get(b"big"), Err(Error::IsBucket { .. })));
        assert!(matches!(outer.bucket(b"plain"), Err(Error::NotBucket { .. })));
        assert!(outer.bucket(b"none").unwrap().is_none());
        let plain = (Bytes::from_static(b"plain"), Bytes::from_static(b"value"));
        let mut cursor = outer.cursor();
        assert_eq!(cursor.first().unwrap(), Some(plain.clone()));
        assert_eq!(cursor.next().unwrap(), None);
        assert_eq!(cursor.last().unwrap(), Some(plain.clone()));
        assert_eq!(cursor.seek(b"a").unwrap(), Some(plain));
        let big = outer.bucket(b"big").unwrap().unwrap();
        assert_eq!(big.get(b"299").unwrap().unwrap().len(), 100);
        assert_eq!(outer.stored_header(b"big").unwrap().unwrap().sequence, 7);
        let small = outer.bucket(b"small").unwrap().unwrap();
        assert_eq!(small.get(b"a").unwrap().unwrap(), "1");
        assert_eq!(outer.stored_header(b"small").unwrap().unwrap().sequence, 3);
        drop(tx);

        for put in [true, false] {
            let mut tx = db.write().unwrap();
            if put {
                tx.put(b"outer", b"big", b"x").unwrap()
            } else {
                tx.delete(b"outer", b"big").unwrap()
            }
            assert!(matches!(tx.commit(), Err(Error::IsBucket { .. })));
            assert_eq!(db.check(), [], "the commit must be rolled back");
        }
        let mut tx = db.write().unwrap();
        tx.put(b"outer", b"plain", b"changed").unwrap();
        tx.commit().unwrap();
        while !db.compact_step(10).unwrap().done {}
        assert_eq!(db.check(), []);
        let tx = db.read().unwrap();
        let big = tx.bucket(b"outer").unwrap().unwrap().bucket(b"big").unwrap().unwrap();
        assert_eq!(big.cursor().last().unwrap().unwrap().0, "299");
        drop(tx);

        let mut tx = db.write().unwrap();
        tx.delete_bucket(b"outer").unwrap();
        tx.commit().unwrap();
        assert_eq!(db.check(), []);
        assert_eq!(db.size_in_use(), 3 * 4096, "two meta pages and the root leaf");
    }
}
