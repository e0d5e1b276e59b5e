//! Client-side caching. Tracking clients are on node 1, so writes through node 2 reach them only by the watch.

use std::sync::atomic::Ordering::SeqCst;

use super::*;

async fn tracking(cluster: &Cluster, options: &str) -> Client {
    let mut client = cluster.client(1);
    client.check(&format!("HELLO 3; CLIENT TRACKING {options}"), "..proto=3..; OK").await;
    client
}

#[tokio::test]
async fn a_key_is_invalidated_once_for_each_read() {
    let cluster = Cluster::new();
    let mut client = tracking(&cluster, "ON").await;
    assert!(cluster.world.state.lock().watches.is_empty());
    client.check("MGET a b; EVAL_RO return 1 d", "[nil nil]; nil").await;
    cluster.client(2).check("SET a 1; SET a 2; SET c 1; SADD b m; SET d 1", "OK; OK; OK; 1; OK").await;
    client.expect("[invalidate [a]]; [invalidate [b]]; [invalidate [d]]").await;
    client.check("GET a; RESET; INFO", "2; RESET; ..tracking_clients:0..tracking_total_keys:0..").await;
}

#[tokio::test]
async fn caching_applies_to_the_next_command_or_transaction() {
    for (mode, choice, invalidated) in [("OPTIN", "YES", &["a", "c", "d"][..]), ("OPTOUT", "NO", &["b", "e"])] {
        let cluster = Cluster::new();
        let mut client = tracking(&cluster, &format!("ON {mode}")).await;
        client
            .check(&format!("CLIENT CACHING {choice}; GET a; GET b; CLIENT CACHING {choice}"), "OK; nil; nil; OK")
            .await;
        client.check("MULTI; GET c; GET d; EXEC; GET e", "OK; QUEUED; QUEUED; [nil nil]; nil").await;
        cluster.client(2).check("MSET a 1 b 1 c 1 d 1 e 1", "OK").await;
        for key in invalidated {
            client.expect(&format!("[invalidate [{key}]]")).await;
        }
        client.check("PING", "PONG").await;
    }
}

#[tokio::test]
async fn an_invalidation_that_overtakes_a_reply_is_repeated_after_it() {
    for options in ["ON", "ON BCAST"] {
        let cluster = Cluster::new();
        let mut client = tracking(&cluster, options).await;
        cluster.world.state.lock().withheld = Some(Vec::new());
        client.send("GET a").await;
        cluster.until(|state| state.withheld.as_ref().is_some_and(|answers| answers.len() == 1)).await;
        let answers = cluster.world.state.lock().withheld.take();
        cluster.client(2).check("SET a 1", "OK").await;
        client.expect("[invalidate [a]]").await;
        answers.into_iter().flatten().for_each(|send| send());
        client.expect("nil; [invalidate [a]]").await;
    }
}

#[tokio::test]
async fn nothing_stays_cached_while_the_watch_is_interrupted() {
    let cluster = Cluster::new();
    let mut client = tracking(&cluster, "ON").await;
    let mut broadcast = tracking(&cluster, "ON BCAST").await;
    client.check("GET a", "nil").await;
    cluster.world.state.lock().refuses_watches = true;
    cluster.world.state.lock().watches.clear();
    client.expect("[invalidate nil]").await;
    client.check("GET a", "nil; [invalidate [a]]").await;
    cluster.world.state.lock().refuses_watches = false;
    broadcast.expect("[invalidate nil]; [invalidate nil]").await;
    client.check("GET a; PING", "nil; PONG").await;
    cluster.client(2).check("SET a 1", "OK").await;
    client.expect("[invalidate [a]]").await;
}

#[tokio::test]
async fn an_own_write_is_invalidated_before_its_reply_unless_noloop_applies() {
    let cluster = Cluster::new();
    let mut client = tracking(&cluster, "ON").await;
    client.check("MGET a b c", "[nil nil nil]").await;
    // The watch stays open but delivers nothing, as if it lagged.
    let watches = std::mem::take(&mut cluster.world.state.lock().watches);
    client.check("SET a 1", "[invalidate [a]]; OK").await;
    cluster.world.state.lock().watches = watches;
    client.check("CLIENT TRACKING ON NOLOOP; SET b 1", "OK; OK").await;
    client.check("SET c 1 EX x", "[invalidate [c]]; ERR ..").await;
}

#[tokio::test]
async fn broadcasts_cover_the_prefixes_in_all_databases() {
    let cluster = Cluster::new();
    let mut client = tracking(&cluster, "ON BCAST PREFIX a: PREFIX c").await;
    let mut writer = cluster.client(2);
    writer.check("MSET a 1 a:1 1 b 1 c 1", "OK").await;
    client.expect("[invalidate [a:1 c]]").await;
    writer.check("SELECT 3; SET b 1", "OK; OK").await;
    client.expect("[invalidate nil]").await;
    writer.check("SET c3 1", "OK").await;
    client.expect("[invalidate [c3]]").await;
}

#[tokio::test]
async fn invalidations_are_redirected_within_the_node() {
    let cluster = Cluster::new();
    let mut target = cluster.client(1);
    target.check("CLIENT ID; SUBSCRIBE __redis__:invalidate", "1; [subscribe ..").await;
    let mut client = tracking(&cluster, "ON REDIRECT 1").await;
    client.check("CLIENT GETREDIR; MGET a b", "1; [nil nil]").await;
    let mut writer = cluster.client(2);
    writer.check("CLIENT TRACKING ON REDIRECT 1; SET a 1", "ERR The client ID..; OK").await;
    target.expect("[message __redis__:invalidate [a]]").await;
    target.check("QUIT", "OK; closed").await;
    writer.check("SET b 1", "OK").await;
    client.expect("[tracking-redir-broken 1]").await;
    client.check("CLIENT TRACKINGINFO", "{flags=[on broken_redirect] redirect=1 prefixes=[]}").await;
}

#[tokio::test]
async fn a_user_learns_nothing_about_keys_that_it_may_not_read() {
    for options in ["ON", "ON BCAST"] {
        let cluster = Cluster::new();
        cluster.world.is_secure.store(true, SeqCst);
        let mut root = cluster.user("root").await;
        let mut client = cluster.user("a").await;
        root.check("CLIENT TRACKING ON BCAST REDIRECT 2", "ERR The client ID..").await;
        client.check(&format!("HELLO 3; CLIENT TRACKING {options}; GET b; GET a"), "..; OK; NOPERM ..; nil").await;
        root.check("MSET b 1 a 1", "OK").await;
        client.expect("[invalidate [a]]").await;
    }
}

#[tokio::test]
async fn a_full_table_invalidates_keys_of_its_largest_client() {
    let cluster = Cluster::new();
    let mut small = tracking(&cluster, "ON").await;
    let mut large = tracking(&cluster, "ON").await;
    small.check("GET a", "nil").await;
    let mut invalidated = std::collections::BTreeSet::new();
    for command in (0..500).map(|number| format!("EXISTS {number}")).chain(["ECHO 0".to_owned()]) {
        let mut message = large.ask(&command).await;
        while message != "0" {
            invalidated.insert(message);
            message = large.next().await;
        }
    }
    assert!((290..400).contains(&invalidated.len()), "{}", invalidated.len());
    small.check("INFO stats", &format!("..tracking_total_keys:{}\r..", 501 - invalidated.len())).await;
}

#[tokio::test]
async fn conflicting_options_change_nothing() {
    let cluster = Cluster::new();
    let mut client = tracking(&cluster, "OFF").await;
    for options in ["PREFIX a", "OPTIN OPTOUT", "BCAST OPTIN", "BCAST PREFIX ab PREFIX a", "REDIRECT -1", "PREFIX"] {
        client.check(&format!("CLIENT TRACKING ON {options}; CLIENT GETREDIR"), "ERR ..; -1").await;
    }
    client
        .check("CLIENT TRACKING ON BCAST PREFIX a; CLIENT TRACKING ON; CLIENT CACHING YES", "OK; ERR ..; ERR ..")
        .await;
    client.check("CLIENT TRACKING ON BCAST PREFIX b PREFIX ab", "ERR Prefix 'ab' overlaps..").await;
    client.check("CLIENT TRACKINGINFO", "{flags=[on bcast] redirect=0 prefixes=[a]}").await;
}
