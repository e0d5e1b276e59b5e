//! An ordered map that finds the first entry with a low enough weight in O(log n): an AVL tree in which each node is
//! augmented with the minima of its subtree.
//!
//! Each entry has `N` weights. The minimum of a weight over the first entries can only fall as more entries are
//! included, so [`MinTree::search`] can bisect on these prefix minima:
//!
//! ```text
//! weight          7  9  4  6  2
//! prefix minimum  7  7  4  4  2     the first weight of at most 5 is the third
//! ```

use std::cmp::Ordering;

/// The minimum over no entries. As a weight, it keeps an entry from being found.
pub(crate) const NEVER: usize = usize::MAX;

#[cfg(test)]
thread_local! {
    /// The number of nodes that this thread has examined, in all trees.
    pub(crate) static EXAMINED: std::cell::Cell<usize> = const { std::cell::Cell::new(0) };
}

fn count_examined() {
    #[cfg(test)]
    EXAMINED.set(EXAMINED.get() + 1);
}

/// A map from `K` to `V` with `N` weights for each entry.
#[derive(Debug)]
pub(crate) struct MinTree<K, V, const N: usize>(Option<Box<Node<K, V, N>>>);

#[derive(Debug)]
struct Node<K, V, const N: usize> {
    key: K,
    value: V,
    weights: [usize; N],
    /// The lowest weights of this node and its descendants.
    minima: [usize; N],
    height: u8,
    left: MinTree<K, V, N>,
    right: MinTree<K, V, N>,
}

/// The result of [`MinTree::search`].
pub(crate) struct Search<K, V, const N: usize> {
    pub(crate) found: Option<(K, V)>,
    /// The lowest weights before the found entry, or in the whole tree if there is none.
    pub(crate) minima_before: [usize; N],
}

fn lowest<const N: usize>(mut minima: [usize; N], weights: [usize; N]) -> [usize; N] {
    for (minimum, weight) in minima.iter_mut().zip(weights) {
        *minimum = weight.min(*minimum);
    }
    minima
}

impl<K, V, const N: usize> Default for MinTree<K, V, N> {
    fn default() -> Self {
        Self(None)
    }
}

impl<K: Ord + Copy, V: Copy, const N: usize> MinTree<K, V, N> {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    /// Returns the lowest weights of all entries.
    pub(crate) fn minima(&self) -> [usize; N] {
        self.0.as_ref().map_or([NEVER; N], |node| node.minima)
    }

    /// Finds the first entry for which `is_reached` holds. It gets a key and the lowest weights up to and including
    /// that key, and must also hold for every later entry.
    pub(crate) fn search(&self, is_reached: impl Fn(K, [usize; N]) -> bool) -> Search<K, V, N> {
        let mut search = Search { found: None, minima_before: [NEVER; N] };
        let mut tree = self;
        while let Some(node) = &tree.0 {
            count_examined();
            let minima = lowest(lowest(search.minima_before, node.left.minima()), node.weights);
            if is_reached(node.key, minima) {
                search.found = Some((node.key, node.value));
                tree = &node.left;
            } else {
                search.minima_before = minima;
                tree = &node.right;
            }
        }
        search
    }

    /// Returns the value of the first entry at which the prefix minima are low enough. Takes O(1) if there is none.
    pub(crate) fn first(&self, is_low_enough: impl Fn([usize; N]) -> bool) -> Option<V> {
        if !is_low_enough(self.minima()) {
            return None;
        }
        self.search(|_, minima| is_low_enough(minima)).found.map(|(_, value)| value)
    }

    /// Adds or replaces an entry.
    pub(crate) fn insert(&mut self, key: K, value: V, weights: [usize; N]) {
        let Some(node) = &mut self.0 else {
            let (left, right) = Default::default();
            self.0 = Some(Box::new(Node { key, value, weights, minima: weights, height: 1, left, right }));
            return;
        };
        match key.cmp(&node.key) {
            Ordering::Less => node.left.insert(key, value, weights),
            Ordering::Greater => node.right.insert(key, value, weights),
            Ordering::Equal => {
                node.value = value;
                node.weights = weights;
            }
        }
        node.rebalance();
    }

    pub(crate) fn remove(&mut self, key: K) -> Option<V> {
        let node = self.0.as_mut()?;
        let removed = match key.cmp(&node.key) {
            Ordering::Less => node.left.remove(key),
            Ordering::Greater => node.right.remove(key),
            Ordering::Equal => {
                let value = node.value;
                let Some(successor) = node.right.pop_first() else {
                    *self = std::mem::take(&mut node.left);
                    return Some(value);
                };
                node.key = successor.key;
                node.value = successor.value;
                node.weights = successor.weights;
                Some(value)
            }
        };
        node.rebalance();
        removed
    }

    fn pop_first(&mut self) -> Option<Box<Node<K, V, N>>> {
        let node = self.0.as_mut()?;
        if let Some(first) = node.left.pop_first() {
            node.rebalance();
            return Some(first);
        }
        let rest = node.right.0.take();
        std::mem::replace(&mut self.0, rest)
    }

    fn height(&self) -> u8 {
        self.0.as_ref().map_or(0, |node| node.height)
    }
}

impl<K: Ord + Copy, V: Copy, const N: usize> Node<K, V, N> {
    /// Restores the balance and the minima after one insertion or removal below this node.
    fn rebalance(&mut self) {
        count_examined();
        if self.left.height() > self.right.height() + 1 {
            if let Some(left) = self.left.0.as_mut().filter(|left| left.right.height() > left.left.height()) {
                left.rotate_left();
            }
            self.rotate_right();
        } else if self.right.height() > self.left.height() + 1 {
            if let Some(right) = self.right.0.as_mut().filter(|right| right.left.height() > right.right.height()) {
                right.rotate_right();
            }
            self.rotate_left();
        } else {
            self.summarize();
        }
    }

    fn rotate_left(&mut self) {
        let Some(mut other) = self.right.0.take() else { return };
        self.right = std::mem::take(&mut other.left);
        self.summarize();
        std::mem::swap(self, &mut other);
        self.left = MinTree(Some(other));
        self.summarize();
    }

    fn rotate_right(&mut self) {
        let Some(mut other) = self.left.0.take() else { return };
        self.left = std::mem::take(&mut other.right);
        self.summarize();
        std::mem::swap(self, &mut other);
        self.right = MinTree(Some(other));
        self.summarize();
    }

    fn summarize(&mut self) {
        self.height = 1 + self.left.height().max(self.right.height());
        self.minima = lowest(lowest(self.weights, self.left.minima()), self.right.minima());
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    fn is_balanced(tree: &MinTree<u8, usize, 1>) -> bool {
        tree.0.as_deref().is_none_or(|Node { left, right, .. }| {
            left.height().abs_diff(right.height()) <= 1 && is_balanced(left) && is_balanced(right)
        })
    }

    proptest! {
        #[test]
        fn a_search_equals_a_scan_and_the_tree_stays_balanced(
            steps in prop::collection::vec((0..64_u8, prop::option::of(0..100_usize), 0..100_usize), 0..200),
        ) {
            let mut tree = MinTree::default();
            let mut map = BTreeMap::new();
            for (key, weight, bound) in steps {
                if let Some(weight) = weight {
                    tree.insert(key, weight, [weight]);
                    map.insert(key, weight);
                } else {
                    prop_assert_eq!(tree.remove(key), map.remove(&key));
                }
                let search = tree.search(|_, [minimum]| minimum <= bound);
                prop_assert_eq!(search.found, map.clone().into_iter().find(|(_, weight)| *weight <= bound));
                let before = map.values().copied().take_while(|weight| *weight > bound);
                prop_assert_eq!(search.minima_before, [before.min().unwrap_or(NEVER)]);
                prop_assert!(is_balanced(&tree));
            }
        }
    }
}
