use kv_net::tls::validity::Validity;
use kv_node_base::refusals::refused;
use kv_node_state::security::access::caller::Caller;
use kv_node_state::security::access::credentials::{ExternalProof, UserCredential};
use kv_proto::ids::KeyspaceId;
use kv_proto::pb::access::v1::{Grant, Role, SecurityMode, User};
use kv_proto::pb::v1::write_operation::Operation as WireOperation;
use kv_proto::pb::v1::{
    BatchWriteRequest, DeleteOperation, DeleteRequest, ExpireOperation, Expiry as WireExpiry, GetRequest, PutRequest,
    RequestHeader, ScanRequest, WriteOperation,
};

use super::*;
use crate::requests::header;

const SPACE: u32 = 3;
const KEYSPACE: NamedKeyspace<'static> = NamedKeyspace { id: SPACE, name: "x" };
const LEASE: LeaseId = LeaseId(0xa7);

/// Users 1 to 7, each with a role of its name.
fn access() -> Access {
    let both = [Verb::Read, Verb::Write];
    let roles = [
        ("web", &both[..], &["web/"][..]),
        ("billing", &both, &["billing/"]),
        ("legacy", &both, &["legacy/", "lease:"]),
        ("all", &both, &[""]),
        ("reader", &[Verb::Read], &["web/"]),
        ("web2", &both, &["web/"]),
        ("janitor", &both, &["legacy/", "web/", "lease:"]),
    ];
    let (mut users, mut records) = (Vec::new(), Vec::new());
    for ((name, verbs, prefixes), id) in roles.into_iter().zip(1..) {
        let verbs: Vec<i32> = verbs.iter().map(|verb| i32::from(*verb)).collect();
        let grant =
            |prefix: &&'static str| Grant { verbs: verbs.clone(), keyspace_id: SPACE, prefix: Bytes::from(*prefix) };
        records.push(Role { name: name.into(), grants: prefixes.iter().map(grant).collect(), role_id: id });
        users.push(User { name: name.into(), user_id: id, roles: vec![name.into()], ..User::default() });
    }
    Access::new(SecurityMode::Required, &users, &records)
}

type Permitted = Result<(Option<LeaseCaller>, Option<Box<LeaseCheck>>), ServiceError>;

fn permit_at(check_level: CheckLevel<'_>, user: &str, mut request: Request) -> Permitted {
    let permissions = CallerPermissions::Bound(Arc::clone(access().user_by_name(user).unwrap()));
    let check = permit_user(&mut request, &permissions, KEYSPACE, check_level)?;
    Ok((header(&request).lease_caller.as_deref().cloned(), check))
}

fn permit(user: &str, request: Request) -> Permitted {
    permit_at(&|| Ok(()), user, request)
}

fn put(key: impl Into<Bytes>, value_bytes: usize, when: Option<When>) -> Request {
    let expiry = when.map(|when| WireExpiry { when: Some(when) });
    Request::Put(PutRequest { header: None, key: key.into(), value: vec![0; value_bytes].into(), expiry })
}

fn grant() -> Request {
    put(LEASE.key(), 10, Some(When::LeaseMs(1000)))
}

fn revoke() -> Request {
    Request::Delete(DeleteRequest { header: None, key: LEASE.key() })
}

fn scan(prefix: &'static str) -> Request {
    Request::Scan(ScanRequest { prefix: prefix.into(), ..ScanRequest::default() })
}

fn lease_of(owner: u64) -> KeyValue {
    KeyValue { key: LEASE.key(), lease_owner: Some(owner), ..KeyValue::default() }
}

#[test]
fn grants_decide_which_leases_a_write_may_touch() {
    let required =
        |user, request| permit(user, request).unwrap().0.map(|caller| (caller.user, caller.own, caller.own_or_unowned));
    assert_eq!(required("web", revoke()), Some((1, vec![LEASE.0], vec![])));
    assert_eq!(required("legacy", revoke()), Some((3, vec![], vec![LEASE.0])));
    assert_eq!(required("all", revoke()), None);
    assert_eq!(required("all", grant()), Some((4, vec![], vec![])));
    assert_eq!(required("legacy", put("lease:notes", 1, None)), None);
    assert!(permit("reader", grant()).is_err() && permit("web", put("lease:notes", 1, None)).is_err());
}

#[test]
fn a_grant_renews_any_lease_but_not_together_with_other_operations() {
    let expire = |when| {
        WireOperation::Expire(ExpireOperation { key: LEASE.key(), expiry: Some(WireExpiry { when: Some(when) }) })
    };
    let required = |user, operations: Vec<WireOperation>| {
        let operations =
            operations.into_iter().map(|operation| WriteOperation { operation: Some(operation) }).collect();
        let request = Request::BatchWrite(BatchWriteRequest { header: None, conditions: vec![], operations });
        permit(user, request).unwrap().0.map(|caller| (caller.user, caller.own, caller.own_or_unowned))
    };
    let renewal = || expire(When::LeaseMs(1000));
    assert_eq!(required("legacy", vec![renewal()]), Some((3, vec![], vec![])));
    assert_eq!(required("web", vec![renewal()]), Some((1, vec![LEASE.0], vec![])));
    assert_eq!(required("all", vec![renewal()]), None);
    for other in [expire(When::AfterMs(1)), WireOperation::Delete(DeleteOperation { key: LEASE.key() })] {
        assert_eq!(required("legacy", vec![renewal(), other]), Some((3, vec![], vec![LEASE.0])));
    }
}

#[test]
fn a_grant_ends_the_lease_of_a_user_that_may_write_no_more_than_the_caller() {
    let access = access();
    let is_unconditional = |user, owner| {
        let permissions = CallerPermissions::Bound(Arc::clone(access.user_by_name(user).unwrap()));
        let mut request = revoke();
        let check = permit_user(&mut request, &permissions, KEYSPACE, &|| Ok(())).unwrap().unwrap();
        check.check_owners(&mut request, &BTreeMap::from([(LEASE, owner)]), &access).unwrap();
        let caller = header(&request).lease_caller.as_ref().unwrap();
        caller.own.is_empty() && caller.own_or_unowned.is_empty()
    };
    assert!([1, 3, 6].into_iter().all(|owner| is_unconditional("janitor", owner)));
    assert!([2, 4, 99, OPERATOR].into_iter().all(|owner| !is_unconditional("janitor", owner)));
    assert!(!is_unconditional("legacy", 7) && !is_unconditional("web", 6));
    let reads_leases = |user, request| permit(user, request).unwrap().1.unwrap().reads_leases();
    assert!(reads_leases("legacy", revoke()) && !reads_leases("legacy", grant()) && !reads_leases("web", revoke()));
}

#[test]
fn in_an_etcd_keyspace_a_grant_on_lease_keys_ends_a_lease_only_after_a_check_of_its_keys() {
    let access = access();
    let checks_keys = |user, mut request: Request| {
        let principal = access.user_by_name(user).unwrap();
        let permissions = CallerPermissions::Bound(Arc::clone(principal));
        let mut check = permit_user(&mut request, &permissions, KEYSPACE, &|| Ok(())).unwrap();
        attached_keys::restrict(&mut request, &mut check, principal, KEYSPACE, true);
        check.is_some_and(|check| check.written_leases.contains(&LEASE))
    };
    // A put replaces the lease, and may shorten it.
    for request in [revoke, grant] {
        assert_eq!(["web", "legacy", "all"].map(|user| checks_keys(user, request())), [true, true, false]);
    }
}

#[test]
fn a_jwt_or_certificate_owns_leases_as_its_user_or_with_roles_as_its_subject() {
    let owner = |name: &str, roles: &[&str]| {
        let roles = roles.iter().map(|role| (*role).to_owned()).collect();
        let caller = Caller::User(UserCredential::Named {
            name: name.to_owned(),
            roles,
            proof: ExternalProof::Jwt,
            validity: Validity::UNLIMITED,
        });
        let mut request = grant();
        permit_user(&mut request, &caller.permissions(&access(), || 0).unwrap(), KEYSPACE, &|| Ok(())).unwrap();
        header(&request).lease_caller.as_ref().unwrap().user
    };
    assert_eq!(owner("web", &[]), 1);
    assert_eq!(owner("pod-1", &["web"]), owner("pod-1", &["web", "billing"]));
    let owners = [NO_OWNER, OPERATOR, 1, owner("web", &["web"]), owner("pod-1", &["web"]), owner("pod-2", &["web"])];
    assert_eq!(BTreeSet::from(owners).len(), owners.len());
}

#[test]
fn without_a_grant_the_key_of_a_lease_holds_only_a_lease() {
    for when in [None, Some(When::AfterMs(1000)), Some(When::LeaseId(1))] {
        assert!(
            permit("web", put(LEASE.key(), 1, when)).is_err() && permit("legacy", put(LEASE.key(), 1, when)).is_ok()
        );
    }
    let large = || put(LEASE.key(), LEASE_VALUE_BYTES_MAX + 1, Some(When::LeaseMs(1000)));
    assert!(matches!(permit("web", large()), Err(ServiceError::Invalid { .. })) && permit("legacy", large()).is_ok());
}

#[test]
fn a_client_cannot_name_the_owner_of_its_lease() {
    let forged = |mut request: Request| {
        let lease_caller = Some(Box::new(LeaseCaller { user: 2, ..LeaseCaller::default() }));
        *header_mut(&mut request) = RequestHeader { lease_caller, ..RequestHeader::default() };
        request
    };
    assert_eq!(permit("web", forged(grant())).unwrap().0.unwrap().user, 1);
    assert_eq!(permit("web", forged(put("web/1", 1, None))).unwrap().0, None);
    let mut request = forged(grant());
    permit_operator(&mut request, &|| Ok(()));
    assert_eq!(header(&request).lease_caller.as_ref().unwrap().user, OPERATOR);
}

#[test]
fn before_the_upgrade_is_finished_only_grants_count_and_no_owner_is_sent() {
    let too_low = || Err(refused("level"));
    assert!(matches!(permit_at(&too_low, "web", grant()), Err(ServiceError::Refused { .. })));
    for user in ["legacy", "all"] {
        assert!(matches!(permit_at(&too_low, user, grant()), Ok((None, None))));
    }
    let mut request = grant();
    permit_operator(&mut request, &too_low);
    assert_eq!(header(&request).lease_caller, None);
}

#[test]
fn reads_and_listings_show_only_the_callers_own() {
    let get = || Request::Get(GetRequest { key: LEASE.key(), ..GetRequest::default() });
    let check = permit("web", get()).unwrap().1.unwrap();
    assert!(check.check_entries(&[lease_of(1)]).is_ok() && check.check_entries(&[]).is_ok());
    assert!([2, NO_OWNER, OPERATOR].iter().all(|owner| check.check_entries(&[lease_of(*owner)]).is_err()));
    assert!(permit("legacy", get()).unwrap().1.is_none());
    assert!(permit("web", scan("lease:")).unwrap().1.unwrap().is_listing);
    let consumers = permit("reader", scan("consumer:{")).unwrap().1.unwrap();
    let shows = |key: &'static str| consumers.shows(&KeyValue { key: key.into(), ..KeyValue::default() });
    assert!(shows("consumer:{web/mails}") && !shows("consumer:{billing/mails}"));
    for prefix in ["", "l", "lease", "lock:{billing/job}:"] {
        assert!(permit("web", scan(prefix)).is_err(), "{prefix}");
    }
}

#[test]
fn a_key_is_attached_to_a_lease_only_if_the_lease_owner_may_delete_the_key() {
    let attach = |user, key: &'static str| permit(user, put(key, 1, Some(When::LeaseId(LEASE.0)))).unwrap().1;
    let check = attach("web", "web/1").unwrap();
    let allows = |owner| check.check_attachment(LEASE, owner, &access()).is_ok();
    assert!(allows(None) && [NO_OWNER, OPERATOR, 1, 4, 6].into_iter().all(|owner| allows(Some(owner))));
    assert!([2, 3, 5, 99].into_iter().all(|owner| !allows(Some(owner))));
    assert!(attach("legacy", "legacy/1").is_none() && attach("all", "a").is_none());
}

#[test]
fn a_command_gets_owners_only_for_the_keys_of_leases() {
    for layout in [Layout::Hash, Layout::Range] {
        let names = [LEASE.key(), Bytes::from(format!("lock:{{a}}:lease:{LEASE}"))];
        let encoded = names.map(|key| keys::encode(KeyspaceId(SPACE), layout, &key));
        let put = |index: usize, expiry| Operation::PutUntil { key: &encoded[index], value: b"", expiry };
        let mut changes = (Vec::new(), vec![put(0, Expiry::Lease(5)), put(1, Expiry::Lease(5))]);
        let caller = LeaseCaller { user: 1, name: String::new(), own: vec![LEASE.0, 9], own_or_unowned: vec![LEASE.0] };
        enforce(&caller, layout, &encoded, &mut changes);
        assert_eq!(
            changes.0,
            [Condition { key: &encoded[0], expected: Expected::OwnedBy { user: 1, or_unowned: false } }]
        );
        assert_eq!(changes.1, [put(0, Expiry::OwnedLease { ms: 5, owner: 1 }), put(1, Expiry::Lease(5))]);
    }
}
