//! Exhaustive corruption of the data files. `.ci/suite faults` runs it.

mod damage;
