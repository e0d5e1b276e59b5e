//! A list continues from a text cursor in another client, and has every key once.

use kv_proto::key_range::KeyRange;
use kv_spec::fake::Fake;

#[tokio::test]
async fn pages_are_full_and_continue_in_another_client_in_either_kind_of_keyspace() {
    for cluster in [Fake::hashed(2, 4), Fake::ranged(2, &["user:3", "user:6"])] {
        let clients = [cluster.client().await, cluster.client().await];
        let users: Vec<String> = (10..35).map(|number| format!("user:{}", number * 2)).collect();
        users.iter().fold(clients[0].batch().put("other", ""), |batch, key| batch.put(key, "")).await.unwrap();
        let mut cursor = None;
        let mut pages = Vec::new();
        for client in clients.iter().cycle() {
            let page = client.scan().prefix("user:").limit(10).scan_page(cursor.as_deref()).await.unwrap();
            pages.push(page.entries);
            cursor = page.cursor;
            if cursor.is_none() {
                break;
            }
        }
        assert_eq!(Vec::from_iter(pages.iter().map(Vec::len)), [10, 10, 5]);
        let mut listed = Vec::from_iter(pages.into_iter().flatten().map(|entry| entry.key));
        listed.sort();
        assert_eq!(listed, users);
    }
}

#[tokio::test]
async fn an_invalid_page_is_refused_without_a_request() {
    let cluster = Fake::hashed(1, 1);
    let client = cluster.client().await;
    let part = client.scan().within(KeyRange::new("a", "b").unwrap());
    for (scan, cursor, field) in
        [(client.scan(), "A", "cursor"), (client.scan().limit(0), "", "limit"), (part, "", "within")]
    {
        let error = scan.scan_page(Some(cursor)).await.unwrap_err();
        assert!(error.service().unwrap().reason() == "INVALID_REQUEST" && error.to_string().contains(field), "{error}");
    }
    assert_eq!(cluster.sent(), []);
}
