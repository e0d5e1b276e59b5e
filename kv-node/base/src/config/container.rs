//! The defaults of a node in the Docker image, which sets the variable `KV_CONTAINER` and listens on all addresses.
//!
//! Invariants: outside of the image nothing changes; no default opens a port without `open_to_the_network`.
//!
//! Not here: the advice for a node in a container (kv-view's `doctor`).

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddr};

use super::Config;
use super::errors::SettingError;
use super::etcd_address::EtcdAddress;

/// The variable that names the kind of container: `docker`, or `compose` in the compose file.
pub(super) const VARIABLE: &str = "KV_CONTAINER";

const REDIS_PORT: u16 = 6379;
const ETCD_PORT: u16 = 2379;

/// Fills in the addresses that a single node needs, except the `explicit` settings. Returns an error if that node would
/// be insecure without the user's consent, or if the settings do not say which cluster the node belongs to.
pub(super) fn imply_settings(config: &mut Config, explicit: &BTreeSet<&str>) -> Option<SettingError> {
    let all = config.listen.ip();
    if config.container.is_empty() || !all.is_unspecified() || !config.join.is_empty() {
        return None;
    }
    // This address stays valid in a new container. A client that cannot reach it keeps using its own endpoint.
    let own_address = SocketAddr::from((Ipv4Addr::LOCALHOST, config.listen.port())).to_string();
    if !config.bootstrap {
        if !config.advertise.is_empty() || !config.join_token_file.as_os_str().is_empty() {
            return None;
        }
        // Prevents an error about `advertise`, which only a node of a larger cluster needs.
        config.advertise = own_address;
        let why = "is not set, and neither is join: pass --dev for a single node that keeps no data, --bootstrap for one \
                   that keeps its data, or --join with --advertise for a node of a larger cluster";
        return Some(SettingError::new("bootstrap", why.to_owned()));
    }
    let is_insecure =
        config.cluster_secret_file.as_os_str().is_empty() && config.join_token_file.as_os_str().is_empty();
    if is_insecure && config.open_to_the_network {
        if !explicit.contains("redis_listen") {
            config.redis_listen = Some(SocketAddr::new(all, REDIS_PORT));
        }
        if !explicit.contains("etcd_listen") {
            config.etcd_listen = vec![EtcdAddress { address: SocketAddr::new(all, ETCD_PORT), keyspace: None }];
        }
    }
    if !config.advertise.is_empty() || config.bootstrap_nodes > 1 {
        return None;
    }
    config.advertise = own_address;
    (is_insecure && !config.open_to_the_network).then(|| {
        let why = "any client that reaches this container would have full access: pass --open-to-the-network to allow \
                   that, or --cluster-secret-file with a secret from `kvctl cluster-secret`";
        SettingError::new("open_to_the_network", why.to_owned())
    })
}
