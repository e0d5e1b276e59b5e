//! The client against fake nodes. The tests share one binary, because each binary takes time to compile and link.

mod addresses;
mod clock;
mod examples;
mod failures;
mod fresh_channels;
mod pages;
mod pool_state;
mod released;
mod requests;
mod resends;
mod timeouts;
mod transactions;
