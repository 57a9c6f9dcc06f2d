//! Reconstructs which writes survived the failovers and which were lost.

use std::collections::{BTreeMap, BTreeSet};

use super::log::Transition;
use crate::write_monitor::Commit;

/// The period in which one server was master. Times are Unix microseconds.
#[derive(Clone, Debug)]
pub(crate) struct Term {
    /// When the server was last seen as a replica.
    pub(crate) since_us: u64,
    pub(crate) first_write_us: u64,
    /// Number of writes from earlier terms that this master never received.
    pub(crate) lost: usize,
}

/// The start or restart of a metadata correction.
#[derive(Clone, Debug)]
pub(crate) struct Correction {
    pub(crate) at_us: u64,
    /// Another correction was already running.
    pub(crate) is_restart: bool,
}

/// How a write was lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Loss {
    /// The master of this term never received the write.
    NotReplicated { term: usize },
    /// The write went to an old master after its successor had started writing.
    ByReplacedMaster,
}

/// All observed writes, classified.
#[derive(Debug, Default)]
pub(crate) struct History {
    pub(crate) writes: usize,
    /// Terms with at least one write, including the initial term.
    pub(crate) terms: Vec<Term>,
    pub(crate) corrections: Vec<Correction>,
    pub(crate) correction_durations_us: Vec<u64>,
    pub(crate) lost_writes: usize,
    /// Transitions that survived.
    pub(crate) durable: BTreeSet<Transition>,
    pub(crate) lost: BTreeMap<Transition, Loss>,
    /// When each transition was written for the first time.
    pub(crate) written_us: BTreeMap<Transition, u64>,
    /// Writes the monitor missed, inferred from gaps in the revisions.
    pub(crate) unseen: u64,
    /// Violations of the write ordering rules.
    pub(crate) contradictions: Vec<String>,
}

impl History {
    /// Builds the history. `promotions` lists the server and [`Term::since_us`] of every term, in
    /// order.
    pub(crate) fn of(commits: Vec<Commit>, promotions: &[(usize, u64)]) -> Self {
        let mut history = History { writes: commits.len(), ..History::default() };
        let mut chain: Vec<Commit> = Vec::new();
        let mut current = None;
        for commit in commits {
            if let Some(change) = &commit.change {
                history.written_us.entry(change.transition.clone()).or_insert(commit.at_us);
            }
            let is_of =
                |(server, since_us): &(usize, u64)| *server == commit.server && *since_us <= commit.at_us;
            let Some(term) = promotions.iter().rposition(is_of) else {
                history
                    .contradictions
                    .push(format!("server {} wrote without being master: {commit:?}", commit.server));
                continue;
            };
            if current.is_some_and(|current| term < current) {
                history.lose(&commit, Loss::ByReplacedMaster);
                continue;
            }
            if current.is_none_or(|current| term > current) {
                current = Some(term);
                let kept = chain.partition_point(|before| before.live_revision < commit.live_revision);
                let lost = chain.split_off(kept);
                let index = history.terms.len();
                lost.iter().for_each(|commit| history.lose(commit, Loss::NotReplicated { term: index }));
                let since_us = promotions[term].1;
                history.terms.push(Term { since_us, first_write_us: commit.at_us, lost: lost.len() });
            }
            if let Some(last) = chain.last() {
                history.compare(&chain, last, &commit);
            }
            history.track_correction(&chain, &commit);
            chain.push(commit);
        }
        let durable = chain.into_iter().filter_map(|commit| commit.change);
        history.durable = durable.map(|change| change.transition).collect();
        history.lost.retain(|transition, _| !history.durable.contains(transition));
        history
    }

    fn lose(&mut self, commit: &Commit, loss: Loss) {
        self.lost_writes += 1;
        if let Some(change) = &commit.change {
            // Keep the first loss of a transition. `of` removes those that another write preserved.
            self.lost.entry(change.transition.clone()).or_insert(loss);
        }
    }

    /// Checks that `next` is a valid successor of `last` (protocol: "Redis storage").
    fn compare(&mut self, chain: &[Commit], last: &Commit, next: &Commit) {
        let expected = last.live_revision + 1;
        if next.live_revision < expected {
            self.contradictions.push(format!("{next:?} follows {last:?}"));
        }
        self.unseen += next.live_revision.saturating_sub(expected);
        let Some(change) = &next.change else { return };
        let Some(before) = chain.iter().rev().find_map(|commit| commit.change.as_ref()) else { return };
        let (old, new) = (&before.transition, &change.transition);
        if new.version < old.version || (new.version == old.version) != (new.token == old.token) {
            self.contradictions.push(format!("{change:?} follows {before:?}"));
        }
        if change.revision != before.revision + 1 && next.live_revision == expected {
            self.contradictions.push(format!("revision of {change:?} after {before:?}"));
        }
    }

    fn track_correction(&mut self, chain: &[Commit], commit: &Commit) {
        let Some(change) = &commit.change else { return };
        let before = chain.iter().rev().find_map(|commit| Some((commit.at_us, commit.change.as_ref()?)));
        let active = before.and_then(|(_, change)| change.correction.as_ref());
        match &change.correction {
            Some(correction) if active != Some(correction) => {
                self.corrections.push(Correction { at_us: commit.at_us, is_restart: active.is_some() });
            }
            None if active.is_some() => {
                if let Some(started) = self.corrections.iter().rev().find(|correction| !correction.is_restart)
                {
                    self.correction_durations_us.push(commit.at_us - started.at_us);
                }
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use rsc_protocol::MetadataVersion;

    use super::*;
    use crate::write_monitor::MetadataChange;

    fn commit(server: usize, at_us: u64, live_revision: u64, version: u64, token: &str) -> Commit {
        let transition = Transition { version: MetadataVersion(version), token: token.to_owned() };
        let change = Some(MetadataChange { revision: live_revision, transition, correction: None });
        Commit { server, at_us, live_revision, change }
    }

    #[test]
    fn classifies_unreplicated_and_split_brain_writes() {
        let commits = vec![
            commit(0, 10, 1, 1, "a"),
            commit(0, 20, 2, 2, "b"),
            commit(0, 30, 3, 3, "c"),
            // The new master received only the first write.
            commit(1, 40, 2, 2, "d"),
            commit(0, 45, 4, 4, "e"),
            commit(1, 50, 3, 3, "f"),
        ];
        let history = History::of(commits, &[(0, 0), (1, 25)]);
        assert!(history.contradictions.is_empty(), "{:?}", history.contradictions);
        assert_eq!((history.lost_writes, history.unseen, history.terms.len()), (3, 0, 2));
        let tokens = |transition: &Transition| transition.token.clone();
        assert_eq!(history.durable.iter().map(tokens).collect::<Vec<_>>(), ["a", "d", "f"]);
        let losses: Vec<_> =
            history.lost.iter().map(|(transition, loss)| (tokens(transition), *loss)).collect();
        let not_replicated = Loss::NotReplicated { term: 1 };
        let expected = [("b", not_replicated), ("c", not_replicated), ("e", Loss::ByReplacedMaster)];
        assert_eq!(losses, expected.map(|(token, loss)| (token.to_owned(), loss)));
    }

    #[test]
    fn reports_invalid_write_order() {
        let reused = vec![commit(0, 10, 1, 1, "a"), commit(0, 20, 2, 1, "b")];
        assert_eq!(History::of(reused, &[(0, 0)]).contradictions.len(), 1);
        let back = vec![commit(0, 10, 5, 5, "a"), commit(0, 20, 5, 6, "b")];
        assert!(!History::of(back, &[(0, 0)]).contradictions.is_empty());
        let non_master = vec![commit(2, 10, 1, 1, "a")];
        assert_eq!(History::of(non_master, &[(0, 0)]).contradictions.len(), 1);
        let gap = vec![commit(0, 10, 1, 1, "a"), commit(0, 20, 4, 4, "b")];
        assert_eq!(History::of(gap, &[(0, 0)]).unseen, 2);
    }
}
