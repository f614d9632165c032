//! A radix tree over keys in which each node stores the newest index below it. A lookup is linear in the prefix length
//! and independent of the number of keys.
//!
//! Like all tables, the tree is persistent: an edit copies the nodes on its path. Its shape depends only on its
//! content, not on the order of edits.

use std::sync::Arc;

use crate::ids::Index;

/// The newest index of every prefix.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(in crate::state) struct PrefixTrie {
    root: PrefixTrieNode,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct PrefixTrieNode {
    /// The key bytes that follow the parent's label. Empty only at the root.
    label: Box<[u8]>,
    /// The newest index of this node and all below it.
    newest: Index,
    /// The index of the key that ends here, if one does.
    own: Option<Index>,
    /// Ordered by the first byte of their labels, which differ.
    children: Vec<Arc<PrefixTrieNode>>,
}

/// What a removal takes away at the end of its path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum TrieRemoval {
    Key,
    Subtree,
}

impl PrefixTrie {
    /// Records that the key last changed at `index`, which must not be older than its index so far.
    pub(in crate::state) fn set_index(&mut self, key: &str, index: Index) {
        let mut node = &mut self.root;
        let mut rest = key.as_bytes();
        loop {
            node.newest = node.newest.max(index);
            let Some(first) = rest.first() else {
                node.own = Some(index);
                return;
            };

            match node.children.binary_search_by_key(first, |child| child.label[0]) {
                Err(at) => {
                    node.children.insert(at, Arc::new(PrefixTrieNode::new_leaf(rest, index)));
                    return;
                }
                Ok(at) => {
                    let child = Arc::make_mut(&mut node.children[at]);
                    let common = common_length(&child.label, rest);
                    if common < child.label.len() {
                        child.split_label(common);
                    }
                    rest = &rest[common..];
                    node = child;
                }
            }
        }
    }

    /// Removes a key.
    pub(in crate::state) fn remove(&mut self, key: &str) {
        self.root.remove(key.as_bytes(), TrieRemoval::Key);
    }

    /// Removes all keys that start with `prefix`, without visiting them.
    pub(in crate::state) fn remove_under(&mut self, prefix: &str) {
        self.root.remove(prefix.as_bytes(), TrieRemoval::Subtree);
    }

    /// The newest index of all keys that start with `prefix`; zero when there are none.
    pub(in crate::state) fn newest_under(&self, prefix: &str) -> Index {
        let mut node = &self.root;
        let mut rest = prefix.as_bytes();
        loop {
            let Some(first) = rest.first() else { return node.newest };
            let Ok(at) = node.children.binary_search_by_key(first, |child| child.label[0]) else {
                return Index(0);
            };
            node = &node.children[at];
            let common = common_length(&node.label, rest);
            if common < node.label.len() && common < rest.len() {
                return Index(0);
            }
            rest = &rest[common..];
        }
    }

    /// The keys under `prefix` that follow `after` and have changed after `since`, in ascending order. Subtrees without
    /// such a key are skipped.
    pub(in crate::state) fn changed_after<'a>(
        &'a self,
        prefix: &'a str,
        after: &'a str,
        since: Index,
    ) -> impl Iterator<Item = String> {
        let prefix = prefix.as_bytes();
        let after = after.as_bytes();
        let mut path: Vec<u8> = Vec::new();
        // The nodes to visit, each with the length of its parent's path.
        let mut pending = vec![(&self.root, 0)];
        std::iter::from_fn(move || {
            while let Some((node, depth)) = pending.pop() {
                path.truncate(depth);
                path.extend_from_slice(&node.label);
                let is_under = path.starts_with(prefix);
                let is_after = path.as_slice() > after;
                let leads_on = (is_under || prefix.starts_with(&path)) && (is_after || after.starts_with(&path));
                if node.newest <= since || !leads_on {
                    continue;
                }
                pending.extend(node.children.iter().rev().map(|child| (&**child, path.len())));
                if is_under && is_after && node.own > Some(since) {
                    // A whole key was a string, so nothing is lost.
                    return Some(String::from_utf8_lossy(&path).into_owned());
                }
            }
            None
        })
    }
}

impl PrefixTrieNode {
    fn new_leaf(label: &[u8], index: Index) -> Self {
        Self { label: label.into(), newest: index, own: Some(index), children: Vec::new() }
    }

    /// Puts a new node in place of this one, which becomes its child, so that a label ends at `at`.
    fn split_label(&mut self, at: usize) {
        let (head, tail) = self.label.split_at(at);
        let head = Box::from(head);
        let tail = Box::from(tail);
        let lower = Self {
            label: tail,
            newest: self.newest,
            own: self.own.take(),
            children: std::mem::take(&mut self.children),
        };
        self.label = head;
        self.children.push(Arc::new(lower));
    }

    fn remove(&mut self, rest: &[u8], removal: TrieRemoval) {
        match rest.first() {
            None => {
                self.own = None;
                if removal == TrieRemoval::Subtree {
                    self.children.clear();
                }
            }
            Some(first) => {
                let Ok(at) = self.children.binary_search_by_key(first, |child| child.label[0]) else {
                    return;
                };
                let label = &*self.children[at].label;
                let below = match rest.strip_prefix(label) {
                    Some(below) => below,
                    // A prefix can end inside a label.
                    None if removal == TrieRemoval::Subtree && label.starts_with(rest) => &[],
                    None => return,
                };
                let child = Arc::make_mut(&mut self.children[at]);
                child.remove(below, removal);
                if child.own.is_none() && child.children.is_empty() {
                    self.children.remove(at);
                } else {
                    child.join_only_child();
                }
            }
        }

        let below = self.children.iter().map(|child| child.newest).max();
        self.newest = self.own.max(below).unwrap_or_default();
    }

    /// Merges a node without a key of its own with its only child.
    fn join_only_child(&mut self) {
        if self.own.is_some() || self.children.len() != 1 {
            return;
        }
        let Some(child) = self.children.pop() else { return };
        self.label = [&*self.label, &*child.label].concat().into_boxed_slice();
        self.own = child.own;
        self.children.clone_from(&child.children);
    }
}

impl Drop for PrefixTrieNode {
    /// Drops iteratively, so that a chain of thousands of nodes cannot overflow the stack.
    fn drop(&mut self) {
        let mut pending = std::mem::take(&mut self.children);
        while let Some(child) = pending.pop() {
            if let Some(mut node) = Arc::into_inner(child) {
                pending.append(&mut node.children);
            }
        }
    }
}

fn common_length(a: &[u8], b: &[u8]) -> usize {
    a.iter().zip(b).take_while(|(a, b)| a == b).count()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    fn built(keys: &BTreeMap<String, u64>) -> PrefixTrie {
        let mut trie = PrefixTrie::default();
        keys.iter().for_each(|(key, index)| trie.set_index(key, Index(*index)));
        trie
    }

    proptest! {
        #[test]
        fn prefix_index_matches_a_linear_scan(
            steps in proptest::collection::vec(("[abé]{0,5}", any::<bool>()), 1..60),
            prefix in "[abé]{0,4}",
        ) {
            let mut trie = PrefixTrie::default();
            let mut keys = BTreeMap::new();
            for (at, (key, removes)) in steps.into_iter().enumerate() {
                if removes {
                    trie.remove(&key);
                    keys.remove(&key);
                } else {
                    trie.set_index(&key, Index(at as u64 + 1));
                    keys.insert(key, at as u64 + 1);
                }
                let newest = keys.iter().filter(|(key, _)| key.starts_with(&prefix)).map(|(_, index)| *index);
                prop_assert_eq!(trie.newest_under(&prefix), Index(newest.max().unwrap_or(0)));
                prop_assert_eq!(&trie, &built(&keys));
            }
            trie.remove_under(&prefix);
            keys.retain(|key, _| !key.starts_with(&prefix));
            prop_assert_eq!(&trie, &built(&keys));
        }
    }

    #[test]
    fn deepest_trie_fits_on_a_small_stack() {
        let work = || {
            let longest = "a".repeat(crate::kv::KV_KEY_BYTES_MAX);
            let mut trie = PrefixTrie::default();
            (1..=longest.len()).for_each(|length| trie.set_index(&longest[..length], Index(length as u64)));
            let shared = trie.clone();
            trie.remove(&longest);
            assert_eq!(trie.newest_under("aaa"), Index(longest.len() as u64 - 1));
            assert_eq!(shared.newest_under("aaa"), Index(longest.len() as u64));
        };
        let thread = std::thread::Builder::new().stack_size(2 << 20).spawn(work).unwrap();
        thread.join().unwrap();
    }
}
