//! Programs with different types for one kind take turns with its state.

use funk::Epoch;
use funk::key::shard_of;
use funk::typed::Message;
use funk_state::store::{Batch, Change, Fence, Store};
use funk_state::{Entities, Entity, EntityState, ErrorKind, Kind};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::counter::Step::Add;
use crate::world::{Tap, World, counters, simulate};

/// Sets one field, and returns the state as the program sees it.
#[derive(Serialize, Deserialize)]
struct SetField(String, u64);

impl Message for SetField {
    type Reply = String;
}

async fn set_field<T: EntityState>(
    mut entity: Entity<T>,
    SetField(name, number): SetField,
) -> String {
    let mut value = serde_json::to_value(&*entity).unwrap();
    value[name] = number.into();
    *entity = serde_json::from_value(value).unwrap();
    serde_json::to_string(&*entity).unwrap()
}

#[derive(Default, Serialize, Deserialize)]
struct First {
    euros: u64,
}

#[derive(Default, Serialize, Deserialize)]
struct Extended {
    euros: u64,
    visits: u64,
}

#[derive(Default, Serialize, Deserialize)]
struct InCents {
    cents: u64,
    visits: u64,
}

fn kind<T: EntityState>() -> Kind<T> {
    Kind::new("account").on(set_field::<T>)
}

async fn deploy<T: EntityState>(world: &mut World, kind: fn() -> Kind<T>) {
    world.stop_all().await;
    world.entities = Box::new(move |_| Some(Entities::builder().kind(kind())));
    world.start_all().await;
}

#[test]
fn fields_are_added_and_migrated_and_nothing_is_replaced_by_a_default() {
    simulate(async {
        let world = &mut World::new(|_| None);
        let set = async |world: &World, key: &'static str, name: &str, number| {
            let reply = world
                .client
                .ask(key, SetField(name.to_owned(), number))
                .await;
            reply
                .map(|text| text.parse::<Value>().unwrap())
                .map_err(|error| error.kind())
        };
        deploy(world, kind::<First>).await;
        assert_eq!(set(world, "ann", "euros", 3).await, Ok(json!({"euros": 3})));
        deploy(world, kind::<Extended>).await;
        assert_eq!(
            set(world, "ann", "visits", 7).await,
            Ok(json!({"euros": 3, "visits": 7}))
        );
        // The older program writes twice: once after loading, once from memory.
        deploy(world, kind::<First>).await;
        assert_eq!(set(world, "ann", "euros", 4).await, Ok(json!({"euros": 4})));
        assert_eq!(set(world, "ann", "euros", 5).await, Ok(json!({"euros": 5})));

        deploy(world, kind::<InCents>).await;
        assert_eq!(
            set(world, "ann", "visits", 0).await,
            Err(ErrorKind::Unreadable),
            "a rename needs a version"
        );
        assert!(set(world, "bob", "visits", 1).await.is_ok());
        let migrated = || {
            kind::<InCents>().version(2, |version, old| {
                assert_eq!(version, 1);
                Ok(json!({"cents": old["euros"].as_u64().ok_or("no euros")? * 100, "visits": old["visits"].as_u64().unwrap() + 1}))
            })
        };
        deploy(world, migrated).await;
        assert_eq!(
            set(world, "ann", "cents", 501).await,
            Ok(json!({"cents": 501, "visits": 8}))
        );
        assert_eq!(
            set(world, "ann", "cents", 502).await,
            Ok(json!({"cents": 502, "visits": 8})),
            "it is migrated once"
        );
        deploy(world, kind::<Extended>).await;
        assert_eq!(
            set(world, "ann", "euros", 0).await,
            Err(ErrorKind::Unreadable),
            "the version is newer"
        );
        let stored = world.client.get("account", "ann").await.unwrap().unwrap();
        assert_eq!(
            (stored.version, stored.state.unwrap().get()),
            (Some(2), r#"{"cents":502,"visits":8}"#)
        );
    });
}

#[test]
fn a_corrupt_record_fails_its_own_key_until_it_is_imported() {
    simulate(async {
        let (tap, shard, fence) = (
            Tap::default(),
            shard_of(b"k", World::SHARDS),
            Fence::new(Epoch(0), 0),
        );
        let corrupt = Change::new("\0\x07counterk".into(), Some("\x01\x01".into()), Some(0));
        tap.claim(&[(shard, fence)]).await.unwrap();
        assert_eq!(
            tap.commit(&[Batch::new(shard, fence, vec![corrupt])]).await,
            Ok(vec![true])
        );
        let world = World::with(move || counters().store(tap.clone())).await;
        assert_eq!(
            world.try_run("k", &[Add]).await.unwrap_err().kind(),
            ErrorKind::Unreadable
        );
        assert_eq!(world.run("other", &[Add]).await.value, 1);
        let exported: Vec<_> = futures_util::TryStreamExt::try_collect(world.client.export(shard))
            .await
            .unwrap();
        assert_eq!(exported[0].error.as_deref(), Some("its record is corrupt"));
        let repaired = r#"{"kind":"counter","key":"k","version":1,"state":{"value":4}}"#;
        world
            .client
            .import(&serde_json::from_str(repaired).unwrap())
            .await
            .unwrap();
        assert_eq!(world.run("k", &[Add]).await.value, 5);
    });
}

#[test]
fn only_the_check_of_a_sample_quotes_it() {
    fn migrated() -> Kind<InCents> {
        kind().version(2, |_, old| {
            let euros = old["euros"].as_u64().ok_or(format!("no euros in {old}"))?;
            Ok(json!({"cents": euros * 100}))
        })
    }
    assert_eq!(
        migrated().check_sample(1, r#"{"euros":2}"#).unwrap().cents,
        200
    );
    let unread = migrated().check_sample(2, r#"{"cents":1,"visits":1,"euros":2}"#);
    assert!(unread.is_err_and(|error| error.to_string().contains("`$.euros` is not a field")));
    simulate(async {
        let world = World::with(|| Entities::builder().kind(migrated())).await;
        let state = r#"{"cents":"s3cret"}"#;
        for version in [1, 2] {
            let error = migrated().check_sample(version, state).err().unwrap();
            assert!(error.to_string().contains("s3cret"), "{error}");
            let line =
                format!(r#"{{"kind":"account","key":"k","version":{version},"state":{state}}}"#);
            let error = world
                .client
                .import(&serde_json::from_str(&line).unwrap())
                .await
                .unwrap_err()
                .to_string();
            assert!(
                error.contains("Kind::version") && !error.contains("s3cret"),
                "{error}"
            );
        }
    });
}

#[test]
fn a_message_reply_or_state_that_would_not_read_back_changes_nothing() {
    #[derive(Debug, Serialize, Deserialize)]
    enum Patch {
        Limit {
            #[serde(skip_serializing_if = "Option::is_none")]
            limit: Option<u8>,
        },
        Json(Value),
        ReplyWithoutLimit,
        ReplyWithJson,
        StoreNan,
    }
    impl Message for Patch {
        type Reply = Patch;
    }
    async fn patch(mut entity: Entity<Option<f64>>, patch: Patch) -> Patch {
        *entity = Some(1.0);
        match patch {
            Patch::ReplyWithoutLimit => return Patch::Limit { limit: None },
            Patch::ReplyWithJson => return Patch::Json(json!(1)),
            Patch::StoreNan => *entity = Some(f64::NAN),
            _ => {}
        }
        patch
    }
    simulate(async {
        let world = World::with(|| Entities::builder().kind(Kind::new("k").on(patch))).await;
        for (message, reason) in [
            (Patch::Limit { limit: None }, "`$.Limit.limit` of"),
            (Patch::ReplyWithoutLimit, "`$.Limit.limit` of"),
            (Patch::Json(json!(1)), "serde_json::Value"),
            (Patch::ReplyWithJson, "serde_json::Value"),
            (Patch::StoreNan, "NaN"),
        ] {
            let error = world.client.ask("a", message).await.unwrap_err();
            assert!(
                error.kind() == ErrorKind::Invalid && error.to_string().contains(reason),
                "{error}"
            );
            assert!(world.client.get("k", "a").await.unwrap().is_none());
        }
        world
            .client
            .ask("a", Patch::Limit { limit: Some(1) })
            .await
            .unwrap();
        assert!(world.client.get("k", "a").await.unwrap().is_some());
    });
}
