//! Tests that the journal names the same changed services as a walk over all of them.

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;
use tribune_core::state::{ProvisionalCatalog, RestoreMark};
use tribune_core::{
    CatalogOp, Command, Deregistration, DeregistrationTarget, Index, NodeName, State, Transaction, TxnOp,
};

use crate::laws::slice_changes::{apply, register};
use crate::laws::state::log;

/// How a command reaches the state.
#[derive(Debug, Clone, Copy)]
enum CommandDelivery {
    Directly,
    AsTransaction,
    AfterShift,
    AfterRestore,
}

fn delivery() -> impl Strategy<Value = CommandDelivery> {
    prop_oneof![
        10 => select(vec![CommandDelivery::Directly, CommandDelivery::AsTransaction]),
        1 => select(vec![CommandDelivery::AfterShift, CommandDelivery::AfterRestore]),
    ]
}

fn to_transaction(command: &Command) -> Command {
    let Command::Register(registration) = command else { return command.clone() };
    let node = &registration.node.name;
    let mut operations = vec![TxnOp::Node(CatalogOp::Set(Box::new(registration.node.clone())))];
    if let Some(service) = &registration.service {
        operations.push(TxnOp::Service(node.clone(), CatalogOp::Set(Box::new(service.clone()))));
    }
    for check in &registration.checks {
        operations.push(TxnOp::Check(node.clone(), CatalogOp::Set(Box::new(check.clone()))));
    }
    Command::Transaction(Box::new(Transaction(operations)))
}

/// Compares the summaries after the latest indexes with those of the same state without its journal.
fn assert_matches_walk(state: &State) {
    let walked = State::from_records(state.records()).unwrap();
    for after in (0..=state.index().0).rev().take(8).map(Index) {
        assert_eq!(state.summaries_after(after, |_| true), walked.summaries_after(after, |_| true), "{after:?}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn journal_matches_the_walk(log in log(), deliveries in vec(delivery(), 60)) {
        let mut state = State::default();
        for (mut command, delivery) in log.into_iter().zip(deliveries) {
            let at = Index(state.index().0 + 2);
            match delivery {
                CommandDelivery::Directly => {}
                CommandDelivery::AsTransaction => command = to_transaction(&command),
                CommandDelivery::AfterShift => apply(&mut state, &Command::ShiftIndex(at)),
                CommandDelivery::AfterRestore => {
                    let records = state.records().map(|record| record.rebased_to(at));
                    let mut restored = State::from_records(records).unwrap();
                    restored.take_over_from(&state, RestoreMark { at, ..Default::default() });
                    state = restored;
                }
            }
            apply(&mut state, &command);
            assert_matches_walk(&state);
        }
    }

    #[test]
    fn provisional_summaries_match_the_walk(log in log(), is_early in vec(any::<bool>(), 60)) {
        let mut state = State::default();
        let mut provisional = ProvisionalCatalog::new(&state, 7);
        for (command, is_early) in log.iter().zip(is_early) {
            if is_early {
                provisional.apply(command);
            }
            apply(&mut state, command);
            provisional.follow_log(&state, &[]);
            assert_matches_walk(provisional.state());
        }
    }
}

#[test]
fn a_cursor_before_compacted_tombstones_starts_over() {
    let mut state = State::default();
    let node = NodeName::new("node").unwrap();
    let removal = Command::Deregister(Deregistration { node, target: DeregistrationTarget::Node });
    // Long names fill the tombstones while the journal still has every change.
    for number in 0..=(1 << 20) / tribune_core::NAME_BYTES_MAX {
        let name = format!("{number:0width$}", width = tribune_core::NAME_BYTES_MAX);
        apply(&mut state, &register("node", &name, 80));
        apply(&mut state, &removal);
    }
    assert_eq!(state.summaries_after(Index(1), |_| true), None);
    assert_matches_walk(&state);
}
