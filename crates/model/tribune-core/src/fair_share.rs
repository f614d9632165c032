//! The table behind every evicting limit: who holds how much, and whose entry goes first. Its users lock it, and
//! decide when to evict and how to end an evicted entry.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::net::IpAddr;

use crate::{Authority, client_network};

/// The party that is charged for a resource: a client's network and, if it has presented a valid one, its token.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ShareHolder {
    network: IpAddr,
    accessor_hash: Option<u64>,
}

impl ShareHolder {
    /// Returns the holder for all clients at `address` that have no valid token.
    pub fn anonymous(address: IpAddr) -> Self {
        Self { network: client_network(address), accessor_hash: None }
    }

    /// Returns the holder for a caller. Only a resolved token counts, because anyone can make up secrets.
    pub fn new(address: IpAddr, authority: &Authority) -> Self {
        let accessor = match authority {
            Authority::Token(token) if authority.secret().is_some() => token.accessor.as_ref(),
            Authority::Token(_) | Authority::Unrestricted | Authority::Anonymous | Authority::Bearer(_) => None,
        };
        let hasher = BuildHasherDefault::<DefaultHasher>::default();
        Self { accessor_hash: accessor.map(|accessor| hasher.hash_one(accessor)), ..Self::anonymous(address) }
    }

    /// Returns the holder for a token that the trusted server at `address` has resolved, by a hash of its accessor.
    pub fn delegated(address: IpAddr, accessor_hash: u64) -> Self {
        Self { accessor_hash: Some(accessor_hash), ..Self::anonymous(address) }
    }

    /// Returns the client's address, or its /64 network for IPv6.
    pub fn network(&self) -> IpAddr {
        self.network
    }

    /// Whether the holder has no valid token.
    pub fn is_anonymous(&self) -> bool {
        self.accessor_hash.is_none()
    }
}

/// Identifies an entry of a [`ShareTable`]. Later entries have greater IDs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ShareId(u64);

/// Entries with a holder and a cost, in eviction order. Each change takes logarithmic time.
#[derive(Debug)]
pub struct ShareTable<T> {
    total: usize,
    /// Incremented on every insertion and use.
    uses: u64,
    entries: BTreeMap<ShareId, ShareEntry<T>>,
    holdings: BTreeMap<ShareHolder, ShareHolding>,
    ranks: BTreeSet<EvictionRank>,
}

#[derive(Debug)]
struct ShareEntry<T> {
    holder: ShareHolder,
    cost: usize,
    last_use: u64,
    value: T,
}

#[derive(Debug, Default)]
struct ShareHolding {
    cost: usize,
    by_last_use: BTreeMap<u64, ShareId>,
}

/// The holder with the lowest rank loses an entry first.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct EvictionRank {
    has_token: bool,
    cost: Reverse<usize>,
    oldest_use: u64,
    holder: ShareHolder,
}

impl<T> Default for ShareTable<T> {
    fn default() -> Self {
        Self { total: 0, uses: 0, entries: BTreeMap::new(), holdings: BTreeMap::new(), ranks: BTreeSet::new() }
    }
}

impl<T> ShareTable<T> {
    /// Returns the cost of all entries.
    pub fn total(&self) -> usize {
        self.total
    }

    /// Returns the cost of one holder's entries.
    pub fn held_by(&self, holder: ShareHolder) -> usize {
        self.holdings.get(&holder).map_or(0, |holding| holding.cost)
    }

    /// Returns the holders and their costs in eviction order: anonymous ones first, then by size, then by idle time.
    pub fn holders(&self) -> impl Iterator<Item = (ShareHolder, usize)> {
        self.ranks.iter().map(|rank| (rank.holder, rank.cost.0))
    }

    /// Returns a holder's entries, starting with the least recently used.
    pub fn entries_of(&self, holder: ShareHolder) -> impl Iterator<Item = (ShareId, &T)> {
        let ids = self.holdings.get(&holder).into_iter().flat_map(|holding| holding.by_last_use.values());
        ids.filter_map(move |id| Some((*id, &self.entries.get(id)?.value)))
    }

    /// Returns the value of an entry, unless it has been removed.
    pub fn get_mut(&mut self, id: ShareId) -> Option<&mut T> {
        self.entries.get_mut(&id).map(|entry| &mut entry.value)
    }

    /// Adds an entry, regardless of any limit.
    pub fn insert(&mut self, holder: ShareHolder, cost: usize, value: T) -> ShareId {
        self.uses += 1;
        let last_use = self.uses;
        let id = ShareId(last_use);
        self.total += cost;
        self.entries.insert(id, ShareEntry { holder, cost, last_use, value });
        self.update_holding(holder, |holding| {
            holding.cost += cost;
            holding.by_last_use.insert(last_use, id);
        });
        id
    }

    /// Removes an entry, unless it has been removed already.
    pub fn remove(&mut self, id: ShareId) -> Option<T> {
        let ShareEntry { holder, cost, last_use, value } = self.entries.remove(&id)?;
        self.total -= cost;
        self.update_holding(holder, |holding| {
            holding.cost -= cost;
            holding.by_last_use.remove(&last_use);
        });
        Some(value)
    }

    /// Makes an entry the most recently used one.
    pub fn mark_used(&mut self, id: ShareId) {
        let Some(entry) = self.entries.get_mut(&id) else { return };
        self.uses += 1;
        let now = self.uses;
        let before = std::mem::replace(&mut entry.last_use, now);
        let holder = entry.holder;
        self.update_holding(holder, |holding| {
            holding.by_last_use.remove(&before);
            holding.by_last_use.insert(now, id);
        });
    }

    /// Removes the least recently used entry of the first holder in eviction order.
    pub fn evict(&mut self) -> Option<T> {
        let (id, _) = self.entries_of(self.ranks.first()?.holder).next()?;
        self.remove(id)
    }

    /// Evicts until `holder` can add `cost` within `capacity`, and returns the evicted values. A token displaces any
    /// anonymous holder, and never the reverse. Among its own kind, a holder displaces others only if one of them is
    /// larger than it would become. Returns `None`, and evicts nothing, if that does not free enough.
    pub fn make_room(&mut self, holder: ShareHolder, cost: usize, capacity: usize) -> Option<Vec<T>> {
        let total_max = capacity.checked_sub(cost)?;
        if self.total > total_max && !self.may_displace(holder, cost, self.total - total_max) {
            return None;
        }
        let mut evicted = Vec::new();
        while self.total > total_max {
            evicted.push(self.evict()?);
        }
        Some(evicted)
    }

    fn may_displace(&self, holder: ShareHolder, cost: usize, mut missing: usize) -> bool {
        for (other, held) in self.holders() {
            match (holder.is_anonymous(), other.is_anonymous()) {
                (false, true) if held >= missing => return true,
                (false, true) => missing -= held,
                (true, false) => return false,
                (true, true) | (false, false) => return self.held_by(holder) + cost < held,
            }
        }
        false
    }

    fn update_holding(&mut self, holder: ShareHolder, change: impl FnOnce(&mut ShareHolding)) {
        let holding = self.holdings.entry(holder).or_default();
        if let Some(rank) = holding.rank(holder) {
            self.ranks.remove(&rank);
        }
        change(holding);
        if let Some(rank) = holding.rank(holder) {
            self.ranks.insert(rank);
        } else {
            self.holdings.remove(&holder);
        }
    }
}

impl ShareHolding {
    /// Returns `None` if the holding is empty.
    fn rank(&self, holder: ShareHolder) -> Option<EvictionRank> {
        let (&oldest_use, _) = self.by_last_use.first_key_value()?;
        Some(EvictionRank { has_token: !holder.is_anonymous(), cost: Reverse(self.cost), oldest_use, holder })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::acl::TokenSecret;

    fn anonymous(host: u8) -> ShareHolder {
        ShareHolder::anonymous([10, 0, 0, host].into())
    }

    fn token(number: u64) -> ShareHolder {
        ShareHolder { accessor_hash: Some(number), ..anonymous(1) }
    }

    /// Fills a table with `held`, and checks the positions of the entries that `newcomer` evicts.
    #[track_caller]
    fn check(held: &[(ShareHolder, usize)], newcomer: ShareHolder, cost: usize, expected: Option<&[usize]>) {
        let mut table = ShareTable::default();
        for (position, (holder, cost)) in held.iter().enumerate() {
            table.insert(*holder, *cost, position);
        }
        let capacity = table.total();
        assert_eq!(table.make_room(newcomer, cost, capacity).as_deref(), expected);
        assert_eq!(table.entries.len(), held.len() - expected.unwrap_or_default().len());
    }

    #[test]
    fn a_token_displaces_anonymous_holders_and_never_the_reverse() {
        let held = [(token(1), 9), (anonymous(1), 1), (anonymous(2), 2)];
        check(&held, token(1), 1, Some(&[2]));
        check(&held, token(1), 3, Some(&[2, 1]));
        check(&held, token(1), 4, None);
        check(&held, token(2), 4, Some(&[2, 1, 0]));
        check(&held, anonymous(3), 4, None);
        check(&held[..1], anonymous(3), 1, None);
    }

    #[test]
    fn a_holder_displaces_only_larger_ones_of_its_kind() {
        for [small, large, new] in [[1, 2, 3].map(anonymous), [1, 2, 3].map(token)] {
            let held = [(small, 1), (large, 1), (large, 1), (large, 1)];
            check(&held, new, 2, Some(&[1, 2]));
            check(&held, small, 1, Some(&[1]));
            check(&held, small, 2, None);
            check(&held, large, 1, None);
            check(&held, new, usize::MAX, None);
        }
    }

    #[test]
    fn eviction_follows_last_use_and_leaves_no_residue() {
        let mut table = ShareTable::default();
        let ids = ['a', 'b'].map(|value| table.insert(anonymous(1), 1, value));
        table.mark_used(ids[0]);
        assert_eq!(table.evict(), Some('b'));
        table.mark_used(ids[1]);
        assert_eq!(ids.map(|id| table.remove(id)), [Some('a'), None]);
        assert!(table.total() == 0 && table.holdings.is_empty() && table.ranks.is_empty());
    }

    #[test]
    fn an_unresolved_token_is_anonymous() {
        let invented = Authority::Bearer(TokenSecret::new("invented"));
        assert_eq!(ShareHolder::new([10, 0, 0, 1].into(), &invented), anonymous(1));
    }
}
