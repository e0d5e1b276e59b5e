//! The mixes of builds on which the scenarios run.

/// Declares each scenario as a test of each mix of builds.
macro_rules! scenarios {
    ($($name:ident),* $(,)?) => {
        mod with_10bc577_and_07e7b54f {
            use crate::cluster::upgrade::{SECOND, THIRD, mixed_builds};

            $(#[tokio::test(flavor = "multi_thread")]
            #[ignore = "long tier: builds releases 10bc577 and 07e7b54f"]
            async fn $name() -> anyhow::Result<()> {
                mixed_builds::$name(&[SECOND, THIRD]).await
            })*
        }

        mod with_e55afe38 {
            use crate::cluster::upgrade::{FOURTH, mixed_builds};

            $(#[tokio::test(flavor = "multi_thread")]
            #[ignore = "long tier: builds release e55afe38"]
            async fn $name() -> anyhow::Result<()> {
                mixed_builds::$name(&[FOURTH]).await
            })*
        }

        mod with_7a65a026 {
            use crate::cluster::upgrade::{FIFTH, mixed_builds};

            $(#[tokio::test(flavor = "multi_thread")]
            #[ignore = "long tier: builds release 7a65a026"]
            async fn $name() -> anyhow::Result<()> {
                mixed_builds::$name(&[FIFTH]).await
            })*
        }
    };
}

scenarios!(
    a_leader_transfer_between_any_two_builds_takes_one_election,
    a_killed_leader_of_each_build_is_replaced_by_each_other_build,
    two_followers_replace_a_killed_leader_of_each_build,
    a_follower_catches_up_from_the_log_of_each_other_build,
    a_follower_installs_a_snapshot_of_each_other_build,
    an_uncommitted_tail_is_overwritten_by_a_leader_of_each_other_build,
    a_shard_led_by_each_build_hibernates_and_wakes_for_writes_and_elections,
    a_leader_of_each_build_splits_shards_and_moves_other_builds_replicas,
);
