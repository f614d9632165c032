//! The tests whose load takes too much CPU time for the gate. `.ci/suite load` runs them.

mod blocking;
mod reconnects;
