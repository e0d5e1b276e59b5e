//! Released names of renamed methods, which programs can reach through `kv_client::tls`.

use super::acceptor::Acceptor;
use super::authority::PeerIdentity;

#[doc(hidden)]
impl Acceptor {
    pub fn set_closed(&self, is_closed: bool) {
        self.set_tls_required(is_closed);
    }

    #[must_use]
    pub fn is_closed(&self) -> bool {
        self.is_tls_required()
    }

    #[must_use]
    pub fn goes_on(&self, is_secured: bool, peer: Option<&PeerIdentity>) -> bool {
        self.still_allows(is_secured, peer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn closing_an_acceptor_by_the_released_names_ends_only_plaintext_connections() {
        let acceptor = Acceptor::default();
        let state = || (acceptor.is_closed(), acceptor.goes_on(false, None), acceptor.goes_on(true, None));
        assert_eq!(state(), (false, true, true));
        acceptor.set_closed(true);
        assert_eq!(state(), (true, false, true));
    }
}
