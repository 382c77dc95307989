//! The program in Rust for the table of behaviours. `testing/suites/behaviours/README.md` describes it.
use std::io::Write;
use std::path::PathBuf;
use std::time::Duration;

use axum::extract::{Path, State};
use axum::http::request::Parts;
use axum::http::{HeaderMap, StatusCode};
use axum::routing::{get, post};
use axum::{Json, Router};
use funk_cluster::http::key::Key;
use funk_cluster::{
    App, BoxError, Bytes, Entity, EntityClient, EntityState, Error, Index, Items, Job, Kind, Log,
    Map, Message, Snapshot, Start, key,
};
use futures_util::TryStreamExt;
use serde::{Deserialize, Serialize};

const ROWS: Map<Cents> = Map::new("rows");
const POSTS: Log<String> = Log::new("posts");
const BY_NAME: Index = Index::new("profile", "name");
const BY_NOTE: Index = Index::new("profile", "note");

/// Declares structs that can be stored and sent, and whose fields have defaults.
macro_rules! data {
    ($($name:ident { $($field:ident: $type:ty),* })*) => {$(
        #[derive(Clone, Default, Serialize, Deserialize)]
        #[serde(default)]
        pub(crate) struct $name { $(pub(crate) $field: $type),* }
    )*};
}

data! {
    Account { cents: u64, big: u64 }
    Cents { cents: u64 }
    Work {}
    Refuse {}
}

impl Message for Work {
    type Reply = Result<(), String>;
}

impl Message for Refuse {
    type Reply = Result<(), String>;
}

/// Why a route has failed.
struct Failure(BoxError);

impl<E: Into<BoxError>> From<E> for Failure {
    fn from(error: E) -> Self {
        Self(error.into())
    }
}

impl axum::response::IntoResponse for Failure {
    fn into_response(self) -> axum::response::Response {
        (StatusCode::INTERNAL_SERVER_ERROR, self.0.to_string()).into_response()
    }
}

type Response<T = ()> = Result<Json<T>, Failure>;
type Parameter<T> = Path<(String, T)>;

fn outside(key: &[u8]) -> Result<(), BoxError> {
    let file = PathBuf::from(std::env::var("SHARED")?).join(str::from_utf8(key)?);
    let mut options = std::fs::OpenOptions::new();
    let mut tries = options
        .create(true)
        .append(true)
        .open(file.with_extension("tries"))?;
    writeln!(tries)?;
    match file.with_extension("down").exists() {
        true => Err("the other service is down".into()),
        false => Ok(()),
    }
}

fn payee(key: &[u8]) -> Vec<u8> {
    [key, b"-paid"].concat()
}

async fn add(
    mut account: Entity<Account>,
    headers: HeaderMap,
    body: Bytes,
) -> Response<(u64, String, usize)> {
    account.cents += 1;
    let user = headers.get("x-user").map_or(Ok(""), |user| user.to_str())?;
    Ok(Json((account.cents, user.to_owned(), body.len())))
}

async fn start(Path((key, what)): Parameter<String>, mut account: Entity<Account>) {
    match &*what {
        "step" => account.start_job("work"),
        "message" => account.send(key, Work {}),
        "refuse" => account.send(key, Refuse {}),
        "timer" => account.set_timer("work", Duration::ZERO),
        _ => account.set_timer(&what, Duration::ZERO),
    }
}

async fn raise(mut account: Entity<Account>) {
    account.cents += 1;
    panic!("the handler has failed");
}

async fn fill(Path((_, count)): Parameter<u32>, mut account: Entity<Account>) {
    for text in (0..count).map(|number| number.to_string()) {
        ROWS.put(&mut account, &text, &Cents::default());
        POSTS.append(&mut account, &text);
    }
}

async fn change_row(mut account: Entity<Account>) -> Result<(), Error> {
    let mut row = ROWS.get(&account, "0").await?.unwrap_or_default();
    row.cents += 1;
    ROWS.put(&mut account, "0", &row);
    account.cents += 1;
    Ok(())
}

async fn rows(account: Snapshot<Account>) -> Response<(usize, usize, u64)> {
    let rows = ROWS.range(&account, Items::all(), usize::MAX).await?;
    let posts = POSTS.read(&account, 0, usize::MAX).await?;
    let sum = rows.iter().map(|(_, row)| row.cents).sum();
    Ok(Json((rows.len(), posts.len(), sum)))
}

async fn append(Path((_, text)): Parameter<String>, mut account: Entity<Account>) {
    POSTS.append(&mut account, &text);
}

async fn watch(
    State(client): State<EntityClient>,
    Path(key): Path<String>,
) -> Response<Vec<String>> {
    let mut posts = client.subscribe("account", key.clone(), &POSTS, Start::First);
    let mut texts = Vec::new();
    while let Some(post) = posts.try_next().await?.filter(|post| post.value != "end") {
        texts.push(post.value);
        // A subscription begins when it is first polled.
        outside(key.as_bytes())?;
    }
    Ok(Json(texts))
}

async fn find(
    State(client): State<EntityClient>,
    Path((index, prefix)): Parameter<String>,
) -> Response<Vec<String>> {
    let index = if index == "name" { BY_NAME } else { BY_NOTE };
    let page = client.find(index).prefix(prefix).await?;
    let keys = page.keys().map(|key| String::from_utf8_lossy(key).into());
    Ok(Json(keys.collect()))
}

/// Sets a field by its name, if the type has it.
fn set<T: EntityState>(value: &mut T, field: &str, text: &str) -> Result<(), BoxError> {
    let mut json = serde_json::to_value(&*value)?;
    if let Some(field) = json.get_mut(field) {
        *field = text.into();
    }
    *value = serde_json::from_value(json)?;
    Ok(())
}

/// The code that both releases share, although their types differ.
macro_rules! release {
    () => {
        const NAMES: Map<Row> = Map::new("rows");

        data! { Pay { cents: u64, note: String } }

        impl Message for Pay {
            type Reply = Paid;
        }

        impl Message for Credit {
            type Reply = ();
        }

        fn payment(note: String) -> Pay {
            Pay { cents: 100, note }
        }

        async fn work(account: Entity<Account>, note: String) -> Result<(), BoxError> {
            account.ask(payee(account.key()), payment(note)).await?;
            outside(account.key())
        }

        fn accounts() -> Kind<Account> {
            Kind::new("account")
                .on(async |mut account: Entity<Account>, pay: Pay| {
                    let before = account.cents;
                    account.cents += pay.cents;
                    Paid {
                        before,
                        after: account.cents,
                    }
                })
                .on(async |account, Work {}| {
                    work(account, String::new())
                        .await
                        .map_err(|error| error.to_string())
                })
                .on(async |mut account: Entity<Account>, Refuse {}| {
                    Err(account.reject_message("there is no such thing".to_owned()))
                })
                .on(async |mut account: Entity<Account>, credit: Credit| {
                    account.cents += credit.sum()
                })
                .on_timer(async |account: Entity<Account>, name: String| {
                    let note = (name == "stamped").then(|| format!("{:?}", account.now()));
                    work(account, note.unwrap_or_default()).await
                })
                .on_job(async |job: Job<Account>| {
                    let pay = |_| async {
                        job.ask(payee(job.key()), payment(String::new())).await?;
                        outside(job.key())
                    };
                    job.step("work", pay).await
                })
        }

        async fn pay(
            State(client): State<EntityClient>,
            Path(key): Path<String>,
        ) -> Response<[u64; 2]> {
            let paid = client.ask(key.clone(), payment(String::new())).await?;
            outside(key.as_bytes())?;
            Ok(Json([paid.before, paid.after]))
        }

        async fn set_field(
            Path((_, field, text)): Path<(String, String, String)>,
            mut profile: Entity<Profile>,
        ) -> Response {
            let mut row = NAMES.get(&profile, "0").await?.unwrap_or_default();
            set(&mut *profile, &field, &text)?;
            set(&mut row, &field, &text)?;
            NAMES.put(&mut profile, "0", &row);
            Ok(Json(()))
        }

        async fn deposit(
            Path((_, count)): Parameter<u64>,
            mut wallet: Entity<Wallet>,
        ) -> Json<u64> {
            *wallet.sum() += count;
            Json(*wallet.sum())
        }

        pub(crate) fn program() -> App {
            let routes = own_routes()
                .route("/pay/{key}", post(pay))
                .route("/profiles/{key}/set/{field}/{text}", post(set_field))
                .route("/wallets/{key}/add/{count}", post(deposit));
            let wallets = Kind::<Wallet>::new("wallet");
            app(routes).kind(accounts()).kind(profiles()).kind(wallets)
        }
    };
}

mod first {
    use super::*;

    data! {
        Profile { name: String, note: String }
        Row { name: String }
        Wallet { cents: u64 }
        Paid { before: u64, after: u64 }
        Credit { cents: u64 }
    }

    impl Wallet {
        fn sum(&mut self) -> &mut u64 {
            &mut self.cents
        }
    }

    impl Credit {
        fn sum(&self) -> u64 {
            self.cents
        }
    }

    fn profiles() -> Kind<Profile> {
        Kind::<Profile>::new("profile").index(BY_NAME, |profile| [profile.name.clone()])
    }

    fn own_routes() -> Router<EntityClient> {
        Router::new()
    }

    release!();
}

mod second {
    use super::*;

    data! {
        Profile { name: String, note: String, email: String }
        Row { name: String, email: String }
        Wallet { balance: u64 }
        Paid { after: u64, before: u64 }
        Credit { cents: u64, factor: Option<u64> }
    }

    impl Wallet {
        fn sum(&mut self) -> &mut u64 {
            &mut self.balance
        }
    }

    impl Credit {
        fn sum(&self) -> u64 {
            self.cents * self.factor.unwrap_or(1)
        }
    }

    fn profiles() -> Kind<Profile> {
        Kind::<Profile>::new("profile")
            .index(BY_NAME, |profile| [profile.name.to_lowercase()])
            .index(BY_NOTE, |profile| [profile.note.clone()])
    }

    fn own_routes() -> Router<EntityClient> {
        let credit = async |Path(key): Path<String>, mut account: Entity<Account>| {
            let (cents, factor) = (1, Some(100));
            account.send_after(Duration::from_secs(3_600), key, Credit { cents, factor });
        };
        Router::new().route("/accounts/{key}/credit", post(credit))
    }

    release!();
}

fn app(routes: Router<EntityClient>) -> App {
    let read = async |account: Snapshot<Account>| Json(account.cents);
    let delete = async |mut account: Entity<Account>| account.delete();
    let in_place = async |mut account: Entity<Account>| account.cents += 1;
    let events = async |account: Snapshot<Account>| POSTS.follow(&account);
    let routes = routes
        .route("/accounts/{key}", get(read).delete(delete))
        .route("/accounts/{key}/add", post(add).put(add))
        .route("/accounts/{key}/start/{what}", post(start))
        .route("/accounts/{key}/raise", post(raise))
        .route("/accounts/{key}/in-place", post(in_place))
        .route("/accounts/{key}/fill/{count}", post(fill))
        .route("/accounts/{key}/row-in-place", post(change_row))
        .route("/accounts/{key}/rows", get(rows))
        .route("/accounts/{key}/post/{text}", post(append))
        .route("/accounts/{key}/events", get(events))
        .route("/accounts/{key}/watch", get(watch))
        .route("/find/{index}/{prefix}", get(find));
    let key = |request: &Parts| match request.uri.path().split('/').nth(1)? {
        "pay" | "find" => None,
        _ => key::path_segment(1).of(request),
    };
    App::from_fn(key, |cluster| routes.with_state(cluster.into()))
        .entities(|entities| entities.keep_idempotency_keys(Duration::from_secs(30)))
}

#[tokio::main]
async fn main() -> std::process::ExitCode {
    match std::env::var("RELEASE").as_deref() {
        Ok("2") => second::program().run().await,
        _ => first::program().run().await,
    }
}
