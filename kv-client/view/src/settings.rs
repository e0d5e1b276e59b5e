//! JSON documents for configuration settings and their changes.

use kv_proto::pb::admin::v1::{SettingChange, SettingListing};

use crate::document::document;

document! {
    /// A setting's value on the node that responded.
    SettingView(setting: &SettingListing) {
        name: String = setting.name.clone(),
        value: String = setting.value.clone(),
        default: String = setting.default_value.clone(),
        /// The source of the value: default, node or cluster.
        origin: &'static str = match setting {
            SettingListing { is_of_cluster: true, .. } => "cluster",
            SettingListing { value, default_value, .. } if value == default_value => "default",
            SettingListing { .. } => "node",
        },
        /// Whether the setting can change without a restart.
        live: bool = setting.is_live,
        help: String = setting.help.clone(),
    }

    /// A setting before and after a change.
    SettingChangeView(change: &SettingChange) {
        name: String = change.name.clone(),
        before: String = change.before.clone(),
        after: String = change.after.clone(),
    }
}
