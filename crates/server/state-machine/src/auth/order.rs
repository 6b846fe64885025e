//! Sorts the permissions of a role in the same way as etcd.
//!
//! etcd sorts them by key with Go's `sort.Sort`, which is unstable for more than twelve elements. The order of
//! permissions with the same key matters: the next grant compares only the first of them, and replaces it or adds
//! another one. All members of a cluster must agree on it, including those that run etcd. This is therefore the same
//! algorithm: the pattern-defeating quicksort of Go's `sort/zsortinterface.go`, unchanged since Go 1.19.
//!
//! That code is copyright The Go Authors, under the BSD license in `release/licenses/go.txt`.

use std::cmp::Ordering;

/// Sorts like Go's `sort.Sort`, including the order of equal elements.
pub(super) fn sort_as_go<T>(items: &mut [T], compare: impl Fn(&T, &T) -> Ordering) {
    let end = items.len();
    let mut sorter = Sorter { items, compare };
    sorter.pdq_sort(0, end, bit_length(end));
}

/// Maximum length for insertion sort.
const INSERTION_MAX: usize = 12;
/// Minimum length for choosing the pivot among nine elements and for repairing partially sorted slices.
const NINTHER_MIN: usize = 50;

/// Positions refer to the whole slice; ranges are `from..to`.
struct Sorter<'a, T, F> {
    items: &'a mut [T],
    compare: F,
}

/// The order found while choosing a pivot.
enum SortedHint {
    Increasing,
    Decreasing,
    Unknown,
}

impl<T, F: Fn(&T, &T) -> Ordering> Sorter<'_, T, F> {
    fn less(&self, a: usize, b: usize) -> bool {
        (self.compare)(&self.items[a], &self.items[b]) == Ordering::Less
    }

    /// Go's `pdqsort`: a quicksort that recurses into the shorter side, and loops over the longer one.
    /// `bad_pivots_left` limits the unbalanced partitions, after which heap sort takes over.
    fn pdq_sort(&mut self, mut from: usize, mut to: usize, mut bad_pivots_left: u32) {
        // Both describe the previous partition.
        let (mut was_balanced, mut was_partitioned) = (true, true);
        while to - from > INSERTION_MAX {
            if bad_pivots_left == 0 {
                return self.heap_sort(from, to);
            }
            if !was_balanced {
                self.break_patterns(from, to);
                bad_pivots_left -= 1;
            }

            let (pivot, has_sorted_samples) = self.prepare_pivot(from, to);
            let is_likely_sorted = was_balanced && was_partitioned && has_sorted_samples;
            if is_likely_sorted && self.partial_insertion_sort(from, to) {
                return;
            }

            // The element before the range is no greater than any in it. If the pivot equals it, the pivot is the
            // minimum, and only the greater elements still need sorting.
            if from > 0 && !self.less(from - 1, pivot) {
                from = self.partition_equal(from, to, pivot);
                continue;
            }

            let middle;
            (middle, was_partitioned) = self.partition(from, to, pivot);
            let (left_length, right_length) = (middle - from, to - middle);
            was_balanced = left_length.min(right_length) >= (to - from) / 8;
            if left_length < right_length {
                self.pdq_sort(from, middle, bad_pivots_left);
                from = middle + 1;
            } else {
                self.pdq_sort(middle + 1, to, bad_pivots_left);
                to = middle;
            }
        }

        self.insertion_sort(from, to);
    }

    /// Chooses a pivot, and reverses the range if the sampled elements decrease. Returns the pivot's position, and
    /// whether the samples are now in order.
    fn prepare_pivot(&mut self, from: usize, to: usize) -> (usize, bool) {
        match self.choose_pivot(from, to) {
            (pivot, SortedHint::Increasing) => (pivot, true),
            (pivot, SortedHint::Unknown) => (pivot, false),
            (pivot, SortedHint::Decreasing) => {
                self.items[from..to].reverse();
                ((to - 1) - (pivot - from), true)
            }
        }
    }

    fn insertion_sort(&mut self, from: usize, to: usize) {
        for next in from + 1..to {
            let mut at = next;
            while at > from && self.less(at, at - 1) {
                self.items.swap(at, at - 1);
                at -= 1;
            }
        }
    }

    fn heap_sort(&mut self, from: usize, to: usize) {
        let len = to - from;
        for root in (0..=(len - 1) / 2).rev() {
            self.sift_down(from, root, len);
        }
        for end in (0..len).rev() {
            self.items.swap(from, from + end);
            self.sift_down(from, 0, end);
        }
    }

    /// Restores the heap property below `root`. The heap has `len` elements and starts at `from`.
    fn sift_down(&mut self, from: usize, mut root: usize, len: usize) {
        loop {
            let mut child = 2 * root + 1;
            if child >= len {
                return;
            }
            if child + 1 < len && self.less(from + child, from + child + 1) {
                child += 1;
            }
            if !self.less(from + root, from + child) {
                return;
            }
            self.items.swap(from + root, from + child);
            root = child;
        }
    }

    /// Moves smaller elements before the pivot and all others after it. Returns its new position and whether the range
    /// was already partitioned.
    fn partition(&mut self, from: usize, to: usize, pivot: usize) -> (usize, bool) {
        self.items.swap(from, pivot);
        let (mut low, mut high) = (from + 1, to - 1);
        let mut already_partitioned = true;
        loop {
            while low <= high && self.less(low, from) {
                low += 1;
            }
            while low <= high && !self.less(high, from) {
                high -= 1;
            }
            if low > high {
                self.items.swap(high, from);
                return (high, already_partitioned);
            }
            already_partitioned = false;
            self.items.swap(low, high);
            low += 1;
            high -= 1;
        }
    }

    /// Moves elements equal to the pivot to the front, if no element is smaller. Returns the position after them.
    fn partition_equal(&mut self, from: usize, to: usize, pivot: usize) -> usize {
        self.items.swap(from, pivot);
        let (mut low, mut high) = (from + 1, to - 1);
        loop {
            while low <= high && !self.less(from, low) {
                low += 1;
            }
            while low <= high && self.less(from, high) {
                high -= 1;
            }
            if low > high {
                return low;
            }
            self.items.swap(low, high);
            low += 1;
            high -= 1;
        }
    }

    /// Repairs at most five pairs of neighbours and returns whether the range is sorted then.
    fn partial_insertion_sort(&mut self, from: usize, to: usize) -> bool {
        let mut at = from + 1;
        for _ in 0..5 {
            while at < to && !self.less(at, at - 1) {
                at += 1;
            }
            if at == to {
                return true;
            }
            // As in Go, a short range is only checked, not repaired.
            if to - from < NINTHER_MIN {
                return false;
            }

            // Swap the pair, then shift the smaller element left and the greater one right. The left shift cannot pass
            // `from`, because no element before the range is greater than one in it.
            self.items.swap(at, at - 1);
            if at - from >= 2 {
                let mut back = at - 1;
                while back >= 1 && self.less(back, back - 1) {
                    self.items.swap(back, back - 1);
                    back -= 1;
                }
            }
            if to - at >= 2 {
                let mut on = at + 1;
                while on < to && self.less(on, on - 1) {
                    self.items.swap(on, on - 1);
                    on += 1;
                }
            }
        }
        false
    }

    /// Breaks patterns that cause bad pivots: swaps three elements in the middle with others, chosen by an xorshift
    /// seeded with the length.
    fn break_patterns(&mut self, from: usize, to: usize) {
        let len = to - from;
        let mut random = len as u64;
        for at in from + (len / 4) * 2 - 1..=from + (len / 4) * 2 + 1 {
            random ^= random << 13;
            random ^= random >> 7;
            random ^= random << 17;
            let mut other = random as usize & ((1 << bit_length(len)) - 1);
            if other >= len {
                other -= len;
            }
            self.items.swap(at, from + other);
        }
    }

    fn choose_pivot(&self, from: usize, to: usize) -> (usize, SortedHint) {
        let quarter = (to - from) / 4;
        let mut three = [from + quarter, from + quarter * 2, from + quarter * 3];
        let mut swaps = 0;
        if to - from >= NINTHER_MIN {
            three = three.map(|at| self.median([at - 1, at, at + 1], &mut swaps));
        }
        let pivot = self.median(three, &mut swaps);
        let hint = match swaps {
            0 => SortedHint::Increasing,
            // Every comparison of the four medians caused a swap.
            12 => SortedHint::Decreasing,
            _ => SortedHint::Unknown,
        };
        (pivot, hint)
    }

    fn median(&self, [mut a, mut b, mut c]: [usize; 3], swaps: &mut u32) -> usize {
        for (left, right) in [(0, 1), (1, 2), (0, 1)] {
            let mut at = [a, b, c];
            if self.less(at[right], at[left]) {
                *swaps += 1;
                at.swap(left, right);
            }
            [a, b, c] = at;
        }
        b
    }
}

/// The number of bits needed to represent `number`.
fn bit_length(number: usize) -> u32 {
    usize::BITS - number.leading_zeros()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Generates keys with `kinds` different values. The Go program used the same generator.
    fn keys(count: usize, kinds: u64) -> impl Iterator<Item = (u64, usize)> {
        let mut state = (count as u64) << 32 | kinds;
        (0..count).map(move |id| {
            state = state
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1_442_695_040_888_963_407);
            ((state >> 33) % kinds, id)
        })
    }

    /// FNV-1a hash of the original positions.
    fn digest(items: &[(u64, usize)]) -> u64 {
        items.iter().fold(0xcbf2_9ce4_8422_2325, |hash, (_, id)| {
            (hash ^ *id as u64).wrapping_mul(0x0100_0000_01b3)
        })
    }

    /// `testdata/go-sort.txt` contains results of Go 1.26's `sort.Sort` and, for `heap`, its `heapSort`.
    #[test]
    fn order_of_equal_elements_matches_go() {
        let by_key = |a: &(u64, usize), b: &(u64, usize)| a.0.cmp(&b.0);
        let mut lines = 0;
        for line in include_str!("../../testdata/go-sort.txt").lines() {
            let [how, count, kinds, expected] = line.split(' ').collect::<Vec<_>>()[..] else {
                panic!("{line}")
            };
            let mut items = Vec::new();
            let all = keys(count.parse().unwrap(), kinds.parse().unwrap());
            match how {
                "grants" => all.for_each(|item| {
                    items.push(item);
                    sort_as_go(&mut items, by_key);
                }),
                "whole" | "down" => {
                    items.extend(all);
                    if how == "down" {
                        items.sort_by(|a, b| by_key(b, a));
                    }
                    sort_as_go(&mut items, by_key);
                }
                "heap" => {
                    items.extend(all);
                    let end = items.len();
                    let mut sorter = Sorter {
                        items: &mut items,
                        compare: by_key,
                    };
                    sorter.heap_sort(0, end);
                }
                other => panic!("{other}"),
            }
            assert!(items.is_sorted_by_key(|item| item.0), "{line}");
            assert_eq!(digest(&items).to_string(), expected, "{line}");
            lines += 1;
        }
        assert!(lines > 50);
    }
}
