//! Listings and indexes: rules X1 to X7.

use std::io::Cursor;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use axum::response::IntoResponse;
use funk::typed::Message;
use funk_state::backup::{Afterwards, IfNotEmpty};
use funk_state::store::{SimulatedStore, StoreFaults};
use funk_state::{
    Entities, EntitiesBuilder, Entity, EntityClient, Error, ErrorKind, Index, IndexState, Kind,
    Query,
};
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};

use crate::conditions::reason;
use crate::counter::sleep;
use crate::world::{TIMEOUT, Tap, World, simulate, until};

const TAGS: Index = Index::new("order", "tags");
const PRICE: Index = Index::new("order", "price");

#[derive(Clone, Default, Serialize, Deserialize)]
struct Order {
    tags: Vec<String>,
    price: i64,
}

#[derive(Serialize, Deserialize)]
enum Do {
    Set(Order),
    Expire(Duration),
    Delete,
    Replace(Order),
}

impl Message for Do {
    type Reply = ();
}

fn set(tags: &str, price: i64) -> Do {
    let tags = tags.split_whitespace().map(str::to_owned).collect();
    Do::Set(Order { tags, price })
}

/// The program in one of its versions. The first has no index, and the third has the prices negated. The fourth forgets to
/// raise the version for that.
fn program(version: u32) -> EntitiesBuilder {
    let kind = Kind::new("order").on(async |mut order: Entity<Order>, what: Do| match what {
        Do::Set(new) => *order = new,
        Do::Expire(after) => order.expire_after(after),
        Do::Delete => order.delete(),
        Do::Replace(new) => {
            order.delete();
            *order = new;
        }
    });
    let tagged = |kind: Kind<Order>| kind.index(TAGS, |order| order.tags.clone());
    Entities::builder().kind(match version {
        1 => kind,
        2 => tagged(kind).index(PRICE, |order| [order.price]),
        3 => tagged(kind).index(PRICE.version(2), |order| [-order.price]),
        _ => tagged(kind).index(PRICE, |order| [-order.price]),
    })
}

fn on_both_stores(test: impl AsyncFn(World)) {
    simulate(async { test(World::with(|| program(2)).await).await });
    let mut faults = StoreFaults::default();
    faults.latency = Duration::from_millis(5);
    let store = SimulatedStore::new(faults);
    simulate(async {
        test(World::with(move || program(2).store(store.clone()).memory_budget(1)).await).await
    });
}

async fn keys(query: Query) -> String {
    let page = query.wait(TIMEOUT).await.unwrap();
    Vec::from_iter(page.keys().map(|key| str::from_utf8(key).unwrap())).join(" ")
}

/// The number of entries in all pages.
async fn count(query: impl Fn() -> Query) -> usize {
    let (mut count, mut cursor) = (0, None);
    loop {
        let page = query()
            .limit(700)
            .wait(TIMEOUT)
            .cursor(cursor)
            .await
            .unwrap();
        (count, cursor) = (count + page.entries.len(), page.next);
        if cursor.is_none() {
            return count;
        }
    }
}

#[track_caller]
fn fails<T: std::fmt::Debug>(result: Result<T, Error>, kind: ErrorKind, part: &str) {
    let error = result.unwrap_err();
    assert!(
        error.kind() == kind && error.to_string().contains(part),
        "{error:?}"
    );
}

impl World {
    async fn tell(&self, key: &str, what: Do) {
        let asked = self.client.ask(key.to_owned(), what).deadline(TIMEOUT);
        asked.await.unwrap();
    }

    async fn replace(&mut self, n: u16, version: u32) {
        self.entities = Box::new(move |_| Some(program(version)));
        self.stop(n).await;
        self.start(n).await;
        self.settle().await;
    }

    async fn replace_all(&mut self, version: u32) {
        self.stop_all().await;
        self.entities = Box::new(move |_| Some(program(version)));
        self.start_all().await;
    }

    async fn index_bytes(&self) -> u64 {
        self.client
            .usage(funk::ShardId(0))
            .await
            .unwrap()
            .index_bytes
    }
}

fn keys_in_shard(shard: u32) -> impl Iterator<Item = String> {
    let keys = (0..).map(|n| format!("k{n}"));
    keys.filter(move |key| funk::key::shard_of(key.as_bytes(), World::SHARDS).0 == shard)
}

#[test]
fn x1_terms_change_and_end_with_their_entity() {
    on_both_stores(async |world| {
        let tagged = |tag| keys(world.client.find(TAGS).equal(tag));
        assert_eq!(keys(world.client.keys("order")).await, "");
        assert_eq!(tagged("new").await, "");
        assert_eq!(keys(world.client.find(PRICE)).await, "");
        let empty = world.index_bytes().await;
        for key in ["c", "a", "b"] {
            world.tell(key, set("new gift", 1)).await;
        }
        // Several changes of one row share a batch.
        join_all(["paid", "new", "paid", "new"].map(|tag| world.tell("a", set(tag, 1)))).await;
        world.tell("a", set("paid gift", 1)).await;
        assert_eq!([tagged("new").await, tagged("paid").await], ["b c", "a"]);
        world.tell("b", Do::Delete).await;
        assert_eq!(tagged("gift").await, "a c");
        assert_eq!(keys(world.client.keys("order")).await, "a c");
        let many = Vec::from_iter((0..200).map(|n| n.to_string())).join(" ");
        for (tags, part) in [(many, "terms"), ("x".repeat(257), "256")] {
            fails(
                world.client.ask("a", set(&tags, 1)).await,
                ErrorKind::TooLarge,
                part,
            );
        }
        for key in ["a", "c"] {
            world.tell(key, Do::Expire(Duration::from_secs(1))).await;
        }
        sleep(15_000).await;
        assert_eq!(world.index_bytes().await, empty);
    });
}

#[test]
fn queries_select_ranges_in_both_directions_and_in_pages() {
    on_both_stores(async |world| {
        for (key, price) in [("a", 100), ("ab", -7), ("b", 9), ("c", 9), ("d", 10)] {
            world.tell(key, set(&format!("t{key}"), price)).await;
        }
        let client = EntityClient::from(world.nodes[&2].cluster.clone());
        let (prices, listing) = (|| client.find(PRICE), || client.keys("order"));
        for (query, expected) in [
            (prices(), "ab b c d a"),
            (prices().reverse().limit(3), "a d c"),
            (prices().equal(9.0), "b c"),
            (prices().from(9).before(100), "b c d"),
            (prices().after(9).through(100), "d a"),
            (prices().from(10).before(9), ""),
            (client.find(TAGS).prefix("ta"), "a ab"),
            (listing().prefix("a").reverse(), "ab a"),
            (listing().after("a").through("c"), "ab b c"),
        ] {
            assert_eq!(keys(query).await, expected);
        }
        let first = prices().limit(2).await.unwrap().next;
        assert_eq!(keys(prices().cursor(first.clone())).await, "c d a");
        assert_eq!(keys(prices().reverse().cursor(first.clone())).await, "ab");
        assert_eq!(keys(prices().from(10).cursor(first)).await, "d a");
        let page = prices().equal(9).limit(2).states::<Order>().await.unwrap();
        assert_eq!(
            (&page.entries[1].value.tags[0][..], page.next),
            ("tc", None)
        );
        #[derive(Default, Serialize, Deserialize)]
        struct Cheap {
            tags: Vec<String>,
            price: u8,
        }
        let page = prices().try_states::<Cheap>().await.unwrap();
        let unreadable = page.entries.iter().filter(|found| found.value.is_err());
        assert!((1..page.entries.len()).contains(&unreadable.count()));
        assert!(prices().states::<Cheap>().await.is_err());
        for (query, part) in [
            (prices().cursor(Some("?".to_owned())), "cursor"),
            (prices().equal(f64::NAN), "no term"),
            (prices().limit(0), "limit"),
            (client.keys("odrer"), "no kind"),
            (client.find(Index::new("order", "other")), "Kind::index"),
        ] {
            let result = query.await;
            let response = result.as_ref().unwrap_err().clone().into_response();
            assert_eq!(response.status(), if part == "cursor" { 400 } else { 500 });
            fails(result, ErrorKind::Invalid, part);
        }
    });
}

#[test]
fn x2_a_query_on_any_node_sees_what_was_acknowledged() {
    simulate(async {
        let mut world = World::new(|_| Some(program(2)));
        world.start_all().await;
        assert_eq!(keys(world.client.find(PRICE)).await, "");
        // The owner and the leader apply a change before it is acknowledged.
        let owner = world.owner("a");
        let others = world.nodes.iter().filter(|(n, _)| **n != owner);
        let lagging = others
            .map(|(_, node)| &node.cluster)
            .find(|cluster| cluster.leader().as_ref() != Some(cluster.node_id()))
            .unwrap();
        lagging
            .environment()
            .pace_state(|| Duration::from_millis(50));
        let client = EntityClient::from(lagging.clone());
        for price in 0..5 {
            world.tell("a", set("", price)).await;
            assert_eq!(keys(client.find(PRICE).equal(price)).await, "a");
        }
    });
}

#[test]
fn x2_an_entity_that_has_expired_is_not_found_before_its_deletion() {
    on_both_stores(async |world| {
        for key in ["a", "b", "c"] {
            world.tell(key, set("t", 1)).await;
        }
        assert_eq!(keys(world.client.keys("order")).await, "a b c");
        assert_eq!(keys(world.client.find(TAGS)).await, "a b c");
        world.tell("a", Do::Expire(Duration::from_secs(10))).await;
        world.tell("b", Do::Expire(Duration::from_secs(999))).await;
        world.client.suspend().await.unwrap();
        sleep(11_000).await;
        assert_eq!(keys(world.client.find(TAGS).limit(1)).await, "b");
        assert_eq!(keys(world.client.keys("order")).await, "b c");
    });
}

/// The query cannot tell such a change from an entity that had expired long before, and was just created anew.
#[test]
fn x2_an_entity_that_can_expire_is_found_only_if_its_record_still_matches() {
    simulate(async {
        let mut tap = Tap::default();
        tap.has_indexes = true;
        let store = tap.clone();
        let world = World::with(move || program(2).store(store.clone())).await;
        world.tell("a", set("old", 1)).await;
        world.tell("a", Do::Expire(Duration::from_secs(999))).await;
        assert_eq!(keys(world.client.find(TAGS)).await, "a");
        tap.holds_loads.store(true, Relaxed);
        let change = async {
            sleep(500).await;
            world.tell("a", set("new", 1)).await;
            tap.holds_loads.store(false, Relaxed);
        };
        let by_old_term = keys(world.client.find(TAGS).equal("old"));
        let by_any_term = keys(world.client.find(TAGS));
        let (by_old_term, by_any_term, ()) = tokio::join!(by_old_term, by_any_term, change);
        assert_eq!((&*by_old_term, &*by_any_term), ("", "a"));
    });
}

#[test]
fn x3_a_new_index_answers_only_when_it_has_all_entities() {
    simulate(async {
        let mut faults = StoreFaults::default();
        faults.latency = Duration::from_millis(40);
        let store = SimulatedStore::new(faults);
        let old = store.clone();
        let mut world = World::with(move || program(1).store(old.clone())).await;
        let all = Vec::from_iter(keys_in_shard(1).take(600).chain(keys_in_shard(4).take(5)));
        for chunk in all.chunks(200) {
            join_all(chunk.iter().map(|key| world.tell(key, set("old", 1)))).await;
        }
        world.stop_all().await;
        world.entities = Box::new(move |_| Some(program(2).store(store.clone())));
        world.start_all().await;
        let early = world.client.keys("order").wait(Duration::ZERO).await;
        fails(early, ErrorKind::Unavailable, "is being built");
        // The next owners continue in the middle of a shard, and keep the part that is built current.
        until(async || {
            let indexes = world.client.indexes().await.unwrap();
            let listing = indexes.iter().find(|index| index.name.is_none());
            listing.is_some_and(|index| index.state == IndexState::Building && index.visited > 0)
        })
        .await;
        world.stop_all().await;
        world.start_all().await;
        world.tell(&all[0], Do::Delete).await;
        world.tell(&all[1], set("new", 1)).await;
        assert_eq!(count(|| world.client.keys("order")).await, 604);
        assert_eq!(count(|| world.client.find(TAGS).equal("old")).await, 603);
    });
}

#[test]
fn x4_a_change_by_an_older_program_is_noticed_and_repaired() {
    simulate(async {
        let mut world = World::with(|| program(2)).await;
        assert_eq!(keys(world.client.find(TAGS)).await, "");
        let all =
            Vec::from_iter((0..World::SHARDS).map(|shard| keys_in_shard(shard).next().unwrap()));
        join_all(all[..3].iter().map(|key| world.tell(key, set("old", 1)))).await;
        world.replace(3, 1).await;
        join_all(all.iter().map(|key| world.tell(key, set("new", 2)))).await;
        let client = EntityClient::from(world.nodes[&1].cluster.clone());
        fails(
            client.find(TAGS).await,
            ErrorKind::Unavailable,
            "incomplete",
        );
        let status = client.indexes().await.unwrap().pop().unwrap();
        assert_eq!((status.state, status.stale), (IndexState::Stale, 2));
        assert!(status.last_error.unwrap().contains("n3"));
        world.replace(3, 2).await;
        assert_eq!(count(|| client.find(TAGS).equal("new")).await, all.len());
        assert_eq!(keys(client.find(TAGS).equal("old")).await, "");
    });
}

#[test]
fn a_new_version_is_built_and_a_dropped_index_leaves_nothing() {
    simulate(async {
        let mut world = World::with(|| program(2)).await;
        world.tell("a", set("t", 1)).await;
        world.tell("b", set("t", 2)).await;
        assert_eq!(keys(world.client.find(PRICE)).await, "a b");
        world.replace_all(3).await;
        assert_eq!(keys(world.client.find(PRICE.version(2))).await, "b a");
        assert_eq!(keys(world.client.keys("order")).await, "a b");
        fails(
            world.client.find(PRICE).await,
            ErrorKind::Unavailable,
            "newer version",
        );
        world.replace_all(1).await;
        world.tell("a", set("u", 1)).await;
        for name in [Some("price"), Some("tags"), None] {
            assert_eq!(world.client.drop_index("order", name).await, Ok(true));
        }
        until(async || world.client.indexes().await.unwrap().is_empty()).await;
        world.tell("c", set("u", 1)).await;
        assert!(world.index_bytes().await < 200, "only the catalog is left");
    });
}

#[test]
fn indexes_follow_a_restore_and_an_import() {
    on_both_stores(async |world| {
        let client = &world.client;
        world.tell("a", set("saved", 1)).await;
        assert_eq!(keys(client.keys("order")).await, "a");
        let (mut file, line) = (Vec::new(), client.get("order", "a").await.unwrap().unwrap());
        client.backup(&mut file, drop).await.unwrap();
        world.tell("a", set("later", 1)).await;
        world.tell("b", set("later", 1)).await;
        client
            .restore(
                Cursor::new(file),
                IfNotEmpty::Replace,
                Afterwards::Serve,
                drop,
            )
            .await
            .unwrap();
        world.tell("c", set("saved", 1)).await;
        assert_eq!(keys(client.find(TAGS)).await, "a c");
        assert_eq!(keys(client.keys("order")).await, "a c");
        world.tell("a", set("later", 1)).await;
        client.import(&line).await.unwrap();
        let page = client.find(TAGS).equal("saved").wait(Duration::ZERO).await;
        assert_eq!(page.unwrap().entries.len(), 2);
    });
}

#[test]
fn a_backup_with_indexes_is_restored_over_a_catalog() {
    let mut file = Vec::new();
    simulate(async {
        let world = World::with(|| program(2)).await;
        world.tell("a", set("saved", 1)).await;
        assert_eq!(keys(world.client.find(TAGS)).await, "a");
        world.client.backup(&mut file, drop).await.unwrap();
    });
    simulate(async {
        let world = World::with(|| program(2)).await;
        assert_eq!(keys(world.client.find(TAGS)).await, "");
        let restored = world.client.restore(
            Cursor::new(&file),
            IfNotEmpty::Fail,
            Afterwards::Serve,
            drop,
        );
        restored.await.unwrap();
        assert_eq!(keys(world.client.find(TAGS)).await, "a");
    });
}

#[test]
fn a_store_without_rows_takes_any_change_of_a_kind_with_indexes() {
    simulate(async {
        let mut tap = Tap::default();
        tap.lacks_rows = true;
        let world = World::with(move || program(2).store(tap.clone())).await;
        world.tell("a", set("t", 1)).await;
        world.tell("a", Do::Replace(Order::default())).await;
    });
}

#[test]
fn e26_terms_count_against_the_limit_and_a_full_store_can_be_emptied() {
    simulate(async {
        let world = World::with(|| program(2).log_limit(15_000)).await;
        assert_eq!(keys(world.client.find(TAGS)).await, "");
        let many = Vec::from_iter((0..120).map(|n| n.to_string())).join(" ");
        world.tell("a", set(&"x".repeat(60), 1)).await;
        world.tell("b", set(&many, 1)).await;
        sleep(100).await;
        // A shorter state, with more rows.
        fails(
            world.client.ask("a", set("x y", 1)).await,
            ErrorKind::Full,
            "full",
        );
        world.tell("b", Do::Delete).await;
        sleep(100).await;
        world.tell("a", set("x y", 1)).await;
    });
}

#[test]
fn a_change_writes_only_the_rows_that_differ_and_a_query_reads_only_its_page() {
    simulate(async {
        let mut tap = Tap::default();
        tap.has_indexes = true;
        let store = tap.clone();
        let world = World::with(move || program(2).store(store.clone())).await;
        let all = Vec::from_iter((0..100).map(|n| format!("k{n}")));
        join_all(all.iter().map(|key| world.tell(key, set("a b", 1)))).await;
        assert_eq!(count(|| world.client.keys("order")).await, 100);
        assert_eq!(count(|| world.client.find(TAGS)).await, 200);
        assert_eq!(count(|| world.client.find(PRICE)).await, 100);
        let expire = |days: u64| Do::Expire(Duration::from_secs(days * 86_400));
        for (what, rows) in [
            (set("b a", 1), 0),
            (set("b a", 2), 2),
            (expire(1), 4),
            (expire(2), 0),
        ] {
            tap.delivered.store(0, Relaxed);
            world.tell("k99", what).await;
            assert_eq!(tap.delivered.load(Relaxed), rows);
        }
        let (rows, loads) = (tap.rows_read.load(Relaxed), tap.store.loads());
        assert_eq!(keys(world.client.find(TAGS).limit(2)).await, "k0 k1");
        // The catalog, the page, and the row that tells that another page follows.
        assert_eq!(
            (
                tap.rows_read.load(Relaxed) - rows,
                tap.store.loads() - loads
            ),
            (4, 0)
        );
    });
}

#[test]
fn a_store_without_indexes_keeps_its_entities_working() {
    simulate(async {
        let tap = Tap::default();
        let world = World::with(move || program(2).store(tap.clone())).await;
        world.tell("a", set("t", 1)).await;
        fails(
            world.client.find(TAGS).await,
            ErrorKind::Invalid,
            "has_indexes",
        );
    });
}

#[test]
fn x5_an_entity_without_valid_terms_is_skipped_and_reported() {
    simulate(async {
        let mut world = World::with(|| program(1)).await;
        let long = "x".repeat(300);
        world.tell("a", set("x", 1)).await;
        world.tell("b", set(&long, 2)).await;
        world.replace_all(2).await;
        let partial = world.client.find(TAGS).wait(TIMEOUT).await;
        fails(partial, ErrorKind::Unavailable, "--skipped");
        world.tell("b", set(&long, 0)).await;
        assert_eq!(keys(world.client.find(PRICE)).await, "b a");
        fails(
            world.client.ask("a", set(&long, 1)).await,
            ErrorKind::TooLarge,
            "tags",
        );
        let skipped = world
            .client
            .skipped_entities("order", "tags", None)
            .await
            .unwrap();
        assert!(
            matches!(&skipped[..], [only] if only.key == "b" && only.reason.contains("300")),
            "{skipped:?}"
        );
        let warning = || (1..=3).find_map(|node| reason(&world, node, "indexes-failing"));
        until(async || warning().is_some()).await;
        assert!(warning().unwrap().ends_with("--skipped` lists them"));
        world.tell("b", set("y", 0)).await;
        assert_eq!(world.client.find(TAGS).count(9).await, Ok(2));
        until(async || warning().is_none()).await;
    });
}

#[test]
fn x6_an_index_returns_to_its_older_version_after_a_rollback() {
    simulate(async {
        let mut world = World::with(|| program(2)).await;
        for (key, price) in ["a", "b", "c", "d", "e", "f"].into_iter().zip(0..) {
            world.tell(key, set("", price)).await;
        }
        world.replace(3, 3).await;
        sleep(20_000).await;
        assert_eq!(world.client.indexes().await.unwrap()[0].version, Some(2));
        assert!((1..=3).any(|node| reason(&world, node, "indexes-failing").is_some()));
        world.replace(3, 2).await;
        until(async || world.client.indexes().await.unwrap()[0].version == Some(1)).await;
        assert_eq!(keys(world.client.find(PRICE)).await, "a b c d e f");
    });
}

#[test]
fn x7_a_function_that_changes_without_a_new_version_fails_the_queries() {
    simulate(async {
        let mut world = World::with(|| program(2)).await;
        let all = ["a", "b", "c", "d", "e", "f"];
        for (key, price) in all.into_iter().zip(1..) {
            world.tell(key, set("x", price)).await;
        }
        for _ in 0..4 {
            assert_eq!(keys(world.client.find(PRICE)).await, "a b c d e f");
            sleep(6_000).await;
        }
        world.replace_all(4).await;
        until(async || world.client.find(PRICE).await.is_err()).await;
        // A change does not hide it, because other entities may still have their old terms.
        for (key, price) in all.into_iter().zip(11..) {
            world.tell(key, set("x", price)).await;
        }
        fails(
            world.client.find(PRICE).await,
            ErrorKind::Unavailable,
            "--skipped",
        );
        let skipped = world.client.skipped_entities("order", "price", None);
        assert!(
            skipped.await.unwrap()[0]
                .reason
                .contains("raise that version")
        );
        assert_eq!(keys(world.client.find(TAGS)).await, "a b c d e f");
        world.replace_all(3).await;
        assert_eq!(
            keys(world.client.find(PRICE.version(2))).await,
            "f e d c b a"
        );
    });
}
