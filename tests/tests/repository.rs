//! Checks of the source tree and the manual. They start no clusters, so the gate runs them with the unit tests.

pub(crate) mod guarantees;
mod manual;
mod mutants;
mod product;
mod style;
mod vocabulary;
