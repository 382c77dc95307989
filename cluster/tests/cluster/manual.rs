//! The examples of the manual, with what they need to compile. `.ci/run links` compares them with the pages.
#![allow(dead_code, unused_variables, reason = "they are only compiled")]

use std::collections::BTreeMap;
use std::time::Duration;

use axum::{Json, Router, http::StatusCode};
use funk_cluster::*;
use serde::{Deserialize, Serialize};

type Outcome<T = ()> = Result<T, BoxError>;

const POSTS: Log<Post> = Log::new("posts");

#[derive(Clone, Copy, Default, Serialize, Deserialize)]
enum Status {
    #[default]
    Unpaid,
}

#[derive(Default, Serialize, Deserialize)]
struct Order {
    status: Status,
}

#[derive(Default, Serialize, Deserialize)]
struct Room {
    members: BTreeMap<String, u64>,
}

#[derive(Serialize, Deserialize)]
struct Post {
    id: u64,
    mentions: Vec<String>,
}

#[derive(Default, Serialize, Deserialize)]
struct User {
    id: String,
    failures: u32,
}

mod model {
    use super::*;

    pub(super) async fn score(id: String) -> Outcome<String> {
        Ok(id)
    }
    pub(super) async fn check(id: String, post: Post) -> Outcome {
        Ok(())
    }
    pub(super) async fn complete(prompt: &str) -> Outcome<String> {
        Ok(String::new())
    }
}

mod entities {
    use super::*;

    #[derive(Default, Serialize, Deserialize)]
    struct Cart {
        items: Vec<String>,
    }

    impl User {
        fn accepts(&self, password: &str) -> bool {
            false
        }
    }

    async fn login(mut user: Entity<User>, password: String) -> StatusCode {
        if user.failures >= 5 {
            return StatusCode::TOO_MANY_REQUESTS;
        }
        if !user.accepts(&password) {
            user.failures += 1;
            user.keep_changes();
            return StatusCode::UNAUTHORIZED;
        }
        user.failures = 0;
        StatusCode::OK
    }

    fn timers(mut account: Entity<User>) -> Outcome {
        account.set_repeating_timer("poll", Repeat::every(Duration::from_secs(60)));
        account.set_repeating_timer("report", Repeat::cron("30 9 * * MON-FRI", "Europe/Berlin")?);
        Ok(())
    }

    fn versions() {
        use serde_json::json;

        #[derive(Default, Serialize, Deserialize)]
        struct Account {
            cents: u64,
        }

        let accounts = Kind::<Account>::new("account")
            .version(2, |_, old| Ok(json!({"cents": old["balance"]})))
            .revert(|new| Ok(json!({"balance": new["cents"]})));
    }

    fn samples(carts: fn() -> Kind<Cart>) -> Outcome {
        let cart = carts().check_sample(1, r#"{"items":["tea"]}"#)?;
        assert_eq!(cart.items, ["tea"]);
        Ok(())
    }
}

mod collections {
    use super::*;

    const TURNS: Log<String> = Log::new("turns");

    #[derive(Serialize, Deserialize)]
    struct Mentioned(u64);

    impl Message for Mentioned {
        type Reply = ();
    }

    #[derive(Default, Serialize, Deserialize)]
    struct Document {
        revision: u64,
    }

    struct Chunk {
        number: u32,
        bytes: Bytes,
        is_last: bool,
    }

    #[derive(Default, Serialize, Deserialize)]
    struct Chat {
        prompt: String,
    }

    async fn post(mut room: Entity<Room>, Json(post): Json<Post>) {
        POSTS.append(&mut room, &post);
        for user in post.mentions {
            room.send(user, Mentioned(post.id));
        }
    }

    fn chunks(revision: u64) -> Map<Bytes> {
        Map::bytes("").named(format!("revision {revision}"))
    }

    async fn upload(
        mut document: Entity<Document>,
        Chunk {
            number,
            bytes,
            is_last,
        }: Chunk,
    ) {
        chunks(document.revision + 1).put(&mut document, number.to_be_bytes(), &bytes);
        if is_last {
            chunks(document.revision).clear(&mut document);
            document.revision += 1;
        }
    }

    async fn answer(job: Job<Chat>) -> Result<(), BoxError> {
        let chat = job.snapshot().await?;
        let text = model::complete(&chat.prompt).await?;
        job.update(async move |mut chat| {
            TURNS.append(&mut chat, &text);
            chat.cancel_job("answer");
            Ok(())
        })
        .await
    }
}

mod rooms {
    use super::*;

    async fn say(mut room: Entity<Room>, Json(post): Json<Post>) {
        POSTS.append(&mut room, &post);
    }

    async fn events(room: Snapshot<Room>) -> Follow {
        POSTS.follow(&room).last(50)
    }

    async fn private_events(room: Snapshot<Room>, user: User) -> Result<Follow, StatusCode> {
        let joined = room.members.get(&user.id).ok_or(StatusCode::FORBIDDEN)?;
        Ok(POSTS
            .follow(&room)
            .not_before(*joined)
            .max_age(Duration::from_secs(10)))
    }
}

async fn calls(order: Entity<Order>) -> Outcome {
    #[derive(Serialize, Deserialize)]
    struct Reserve(u64);

    impl Message for Reserve {
        type Reply = Result<u64, String>;
    }

    let stock = Kind::<u64>::new("stock").on(async |mut left, Reserve(count)| {
        *left = left.checked_sub(count).ok_or("sold out")?;
        Ok(*left)
    });
    let left = order.ask("tea", Reserve(2)).await??;
    Ok(())
}

async fn queries(client: EntityClient) -> Outcome {
    const BY_STATUS: Index = Index::new("order", "status");
    let orders = Kind::<Order>::new("order").index(BY_STATUS, |order| [order.status]);
    let unpaid = client
        .find(BY_STATUS)
        .equal(Status::Unpaid)
        .limit(50)
        .await?;
    let european = client.keys("room").prefix("eu-").await?;
    Ok(())
}

mod steps {
    use funk_state::{EntityClient, Error, Retry, StepOptions, UnreadSignal};

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);
    const MINUTE: Duration = Duration::from_secs(60);
    const HOUR: Duration = Duration::from_secs(3_600);
    const DAY: Duration = Duration::from_secs(86_400);

    type Paid = bool;

    mod warehouse {
        use super::Outcome;

        pub(super) async fn reserve(id: String) -> Outcome<u64> {
            Ok(1)
        }
        pub(super) async fn ship(id: String, hold: u64) -> Outcome {
            Ok(())
        }
        pub(super) async fn release(id: String, hold: u64) -> Outcome {
            Ok(())
        }
        pub(super) async fn price(id: String) -> Outcome<u64> {
            Ok(1)
        }
        pub(super) async fn undo(id: String, reservation: String) -> Outcome {
            Ok(())
        }
    }

    mod bank {
        pub(super) async fn charge(id: String, card: &str) -> super::Outcome {
            Ok(())
        }
    }

    async fn fulfil(job: Job<Order>) -> Result<(), BoxError> {
        let hold = job.step("reserve", warehouse::reserve).await?;
        match job.wait_for::<Paid>("payment", HOUR).await? {
            Some(_) => job.step("ship", |id| warehouse::ship(id, hold)).await,
            None => job.step("release", |id| warehouse::release(id, hold)).await,
        }
    }

    async fn start(mut order: Entity<Order>, paid: Paid) -> Outcome {
        let orders = Kind::<Order>::new("order").job("fulfil", fulfil);
        order.start_job("fulfil");
        Ok(())
    }

    async fn errors(job: Job<Order>, card: &str, backup: &str) -> Outcome {
        if job.step("card", |id| bank::charge(id, card)).await.is_err() {
            job.step("backup", |id| bank::charge(id, backup)).await?;
        }
        if let Some(reservation) = job.begun("reserve").await? {
            job.step("undo", |id| warehouse::undo(id, reservation))
                .await?;
        }
        Ok(())
    }

    async fn retries(mut order: Entity<Order>, job: Job<Order>, hold: u64) -> Outcome {
        let policy = RetryPolicy::default()
            .attempts(5)
            .backoff(SECOND)
            .max_backoff(MINUTE);
        order.start_job_with("fulfil", policy);
        job.step_with("ship", policy, |id| warehouse::ship(id, hold))
            .await?;
        Ok(())
    }

    #[derive(Debug)]
    struct Throttled(Duration);

    impl std::fmt::Display for Throttled {
        fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            f.write_str("throttled")
        }
    }

    impl std::error::Error for Throttled {}

    async fn options(job: Job<Order>, hold: u64) -> Outcome {
        let options =
            StepOptions::new()
                .timeout(30 * SECOND)
                .retry(|error, try_number| match error.downcast_ref() {
                    Some(Throttled(delay)) => Retry::After(*delay),
                    None if try_number < 5 => Retry::Backoff,
                    None => Retry::Stop,
                });
        job.step_with_options("ship", options, |own| warehouse::ship(own.id, hold))
            .await?;

        let orders = Kind::<Order>::new("order")
            .job("fulfil", fulfil)
            .job_version("fulfil", 2);
        let to_cents =
            StepOptions::new().migrate(|_, euros| Ok((100 * u64::deserialize(euros)?).into()));
        let price = job
            .step_with_options("price", to_cents, |own| warehouse::price(own.id))
            .await?;
        Ok(())
    }

    async fn limited(job: Job<Order>, tenant: String) -> Outcome {
        let send = async |id: String| Outcome::Ok(());
        const MAIL: Limit = Limit::new("mail")
            .concurrency(10)
            .per_key(2)
            .rate(100, Duration::from_secs(60));

        let options = StepOptions::new().limit(MAIL.key(&tenant));
        job.step_with_options("send", options, |own| send(own.id))
            .await?;
        Ok(())
    }

    #[derive(Default, Serialize, Deserialize)]
    struct Sale {
        payments: std::collections::BTreeSet<String>,
    }

    #[derive(Clone, Serialize, Deserialize)]
    struct Payment {
        id: String,
    }

    impl Message for Payment {
        type Reply = Result<(), Error>;
    }

    fn refund(sale: &mut Entity<Sale>, payment: String) {}

    async fn paid(mut sale: Entity<Sale>, payment: Payment) -> Result<(), Error> {
        if !sale.payments.insert(payment.id.clone()) {
            return Ok(());
        }
        let signal = sale.signal_job("checkout", "paid", &payment.id).await?;
        if !signal.is_accepted() {
            refund(&mut sale, payment.id);
        }
        Ok(())
    }

    async fn unread(mut sale: Entity<Sale>, signal: UnreadSignal) -> Result<(), BoxError> {
        if signal.name == "paid" {
            refund(&mut sale, signal.value()?);
        }
        Ok(())
    }

    fn patterns() {
        let sales = Kind::<Sale>::new("sale").on(paid).on_unread(unread);
    }

    #[derive(Serialize, Deserialize)]
    struct Page {
        id: String,
    }

    type Image = String;

    mod printer {
        pub(super) async fn draw(id: String, page: &super::Page) -> super::Outcome<super::Image> {
            Ok(id)
        }
    }

    async fn functions(
        client: EntityClient,
        job: Job<()>,
        page: Page,
        pages: Vec<Page>,
    ) -> Outcome {
        use funk_state::JobFunction;
        use futures_util::future::try_join_all;

        const RENDER: JobFunction<Page, Image> = JobFunction::new("page", "render");

        async fn render(job: Job<()>, page: Page) -> Result<Image, BoxError> {
            job.step("draw", |id| printer::draw(id, &page)).await
        }

        let children = pages.iter().map(|page| {
            job.run(&page.id, RENDER, page.id.clone(), page)
                .into_future()
        });
        let images = try_join_all(children).await?;

        let pages = Kind::new("page").function(RENDER, render);

        let image = client.run(RENDER, page.id.clone(), &page).await?;
        Ok(())
    }

    async fn races(job: Job<Order>) -> Outcome {
        let race = job
            .race("decision")
            .signal("approve")
            .signal("reject")
            .step("score", model::score);
        match race.timeout(DAY).await? {
            Some(winner) => println!("{} has won with {}", winner.name, winner.value::<String>()?),
            None => println!("the time is up"),
        }
        Ok(())
    }

    async fn events(job: Job<Room>) -> Outcome {
        for round in 0..100 {
            let Some(post) = job.next_event::<Post>("post", DAY).await? else {
                return Ok(());
            };
            job.step(&format!("check-{round}"), |id| model::check(id, post))
                .await?;
        }
        job.update_once("continue", |room| {
            room.start_job("moderate");
            Ok(())
        })
        .await
    }
}

async fn layer(cluster: Cluster, listener: tokio::net::TcpListener) -> Outcome {
    use axum::{routing::get, serve::ListenerExt};
    use tower::Layer;

    async fn read() {}
    async fn replace() {}
    let carts = Router::new().route("/carts/{user}", get(read).put(replace));
    let carts = ShardLayer::new(cluster.clone(), key::path_segment(1)).layer(carts);
    let listener = listener.tap_io(|socket| drop(socket.set_nodelay(true)));
    axum::serve(listener, carts.into_make_service()).await?;
    Ok(())
}

mod services {
    use std::net::SocketAddr;
    use std::sync::Mutex;
    use std::sync::atomic::{AtomicI64, Ordering};

    use funk::typed::{Handle, Keeper, Replicated, StateMachine, Typed};
    use funk::{
        AcquireError, Client, LivenessChange, LivenessChecker, NodeId, OwnedShard, Request,
        ServiceRequest,
    };
    use funk_quic::{Authority, QuicConfig, QuicTransport};
    use tokio::net::TcpStream;

    use super::*;

    struct Counters;

    impl Keeper for Counters {
        type State = AtomicI64;

        async fn open(&self, _: OwnedShard) -> Result<AtomicI64, AcquireError> {
            Ok(AtomicI64::new(0))
        }
    }

    #[derive(Serialize, Deserialize)]
    struct Add(i64);

    impl Message for Add {
        type Reply = i64;
    }

    impl Handle<Add> for Counters {
        async fn handle(&self, sum: &AtomicI64, Add(n): Add, _: &ServiceRequest) -> i64 {
            sum.fetch_add(n, Ordering::Relaxed) + n
        }
    }

    #[derive(Serialize, Deserialize)]
    struct Rooms(Mutex<BTreeMap<String, Room>>);

    fn rollouts<Visit: Message>(keeper: impl Handle<Visit, State = Rooms>) {
        let service = Typed::new(keeper).handles::<Visit>().transfers_state();
    }

    #[derive(Default, Serialize, Deserialize)]
    struct Stock(u32);

    #[derive(Serialize, Deserialize)]
    enum Change {
        Add(u32),
        TakeOne,
    }

    impl StateMachine for Stock {
        type Entry = Change;
        type Reply = Option<u32>;

        fn apply(&mut self, change: Change) -> Option<u32> {
            self.0 = match change {
                Change::Add(count) => self.0.checked_add(count)?,
                Change::TakeOne => self.0.checked_sub(1)?,
            };
            Some(self.0)
        }
    }

    async fn replicated(builder: funk::Builder) -> Outcome {
        let stock = Replicated::<Stock>::default();
        let cluster = builder.state(stock.clone()).start().await?;

        let left = stock.propose(&cluster, Change::TakeOne).await?;
        let is_empty = stock.read(|stock| stock.0 == 0);
        Ok(())
    }

    async fn sweep(cluster: &Cluster, token: funk::Epoch) {}

    async fn lead(cluster: Cluster) {
        while let Some(leadership) = cluster.wait_for_leadership().await {
            leadership.run(sweep(&cluster, leadership.epoch())).await;
        }
    }

    fn simulated_rollout(old: fn(funk::Builder, &sim::FencedStore) -> funk::Builder) {
        use sim::{Check, FencedStore, TestCluster};

        let (new, test) = (old, async |_: &TestCluster, _: &FencedStore| Ok(()));
        Check::new(0..30)
            .roll_back()
            .run_service_rollout(FencedStore::default, old, new, test)
            .unwrap();
    }

    async fn clients(cluster: Cluster, addresses: Vec<SocketAddr>) -> Outcome {
        let sum: i64 = cluster.ask("apples", Add(3)).await?;
        // On several machines: the files of `funk ca issue certs cli --client`.
        let credentials = Authority::for_development()?.client_credentials(&NodeId::new("cli")?)?;
        let transport =
            QuicTransport::bind("0.0.0.0:0".parse()?, credentials, QuicConfig::default())?;
        let client = Client::start("greetings", "cli", transport, addresses)?;
        let answer = client.call(Request::key("world", "")).await?;
        Ok(())
    }

    async fn liveness() {
        let connects = |endpoint| async { TcpStream::connect(endpoint).await.is_ok() };
        let mut checker = LivenessChecker::new(Duration::from_millis(150), 3, connects);
        checker.add("db", "10.0.0.7:5432");
        let LivenessChange { id, is_alive, .. } = checker.next().await;
    }
}

#[derive(Clone, Default)]
struct Bank(BTreeMap<String, u32>);

impl Bank {
    fn charges(&self, order: &str) -> u32 {
        self.0[order]
    }
}

fn shop() -> App {
    App::new(key::path_segment(1), Router::new())
}

#[allow(
    unnameable_test_items,
    reason = "inside a function, tests are compiled and not run"
)]
fn tests() {
    use std::{net::SocketAddr, sync::Arc};

    use funk::transport::{Transport, conformance::Fixture};
    use futures_util::future::BoxFuture;

    struct MyFixture;

    impl MyFixture {
        fn new() -> Self {
            Self
        }
    }

    impl Fixture for MyFixture {
        fn vacant_addr(&self) -> SocketAddr {
            ([127, 0, 0, 1], 1).into()
        }

        fn bind<'a>(
            &'a self,
            _: &'a funk::NodeId,
            _: Option<SocketAddr>,
        ) -> BoxFuture<'a, Arc<dyn Transport>> {
            Box::pin(std::future::pending())
        }
    }

    #[tokio::test]
    async fn conforms() {
        funk::transport::conformance::run_all(&MyFixture::new()).await;
    }

    #[test]
    fn orders_are_charged_once() {
        let budget = Duration::from_secs(30);
        sim::check_for(
            budget,
            Bank::default,
            |bank| shop().dependency(bank.clone()),
            async |cluster, bank| {
                cluster.http().post("/orders/a7", "figs").await;
                cluster.settle().await;
                assert_eq!(bank.charges("a7"), 1, "charges of a7");
            },
        );
    }
}
