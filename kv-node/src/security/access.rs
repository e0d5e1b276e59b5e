//! Who calls, and whether it may: whoever asks anything of a node ends in one [`Caller`](caller::Caller).
//!
//! Invariants: calls of the data interface are checked on the very keys that they name, before anything is told of where these lie;
//! a call that is not listed is refused; rights are those of the newest catalog that the node knows, also on streams that are open.
//!
//! Not here: what roles allow (catalog, rights); certificates (keyring, kv-net); the way in (listen, gate).

pub mod warrant;
pub mod caller;
pub mod jwt;
pub mod credentials;
pub mod methods;
pub mod strangers;
