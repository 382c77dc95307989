//! Entities in the handlers of a tonic service.

use std::net::SocketAddr;
use std::pin::Pin;

use axum::Router;
use funk::Cluster;
use funk_cluster::{App, sim};
use funk_example_grpc::proto::meters_client::MetersClient;
use funk_example_grpc::proto::meters_server::{Meters, MetersServer};
use funk_example_grpc::proto::{Reading, Sum, WatchRequest};
use funk_http::{ShardLayer, key};
use funk_state::{Entities, Entity, Kind};
use futures_util::{Stream, stream};
use tonic::{Code, Request, Response, Status, Streaming};

use crate::{client, of, readings, start_with};

type Sums = Pin<Box<dyn Stream<Item = Result<Sum, Status>> + Send>>;
type Reply<T> = Result<Response<T>, Status>;

struct Durable;

async fn meter() -> Result<Entity<i64>, Status> {
    let meter = Entity::current().await;
    meter.map_err(|error| Status::from_error(error.into()))
}

fn checked(sum: i64) -> Result<Sum, Status> {
    match sum {
        0.. => Ok(Sum { sum }),
        _ => Err(Status::failed_precondition("the sum would be negative")),
    }
}

#[tonic::async_trait]
impl Meters for Durable {
    async fn add(&self, request: Request<Reading>) -> Reply<Sum> {
        let mut meter = meter().await?;
        *meter += request.into_inner().amount;
        checked(*meter).map(Response::new)
    }

    async fn add_all(&self, request: Request<Streaming<Reading>>) -> Reply<Sum> {
        let (mut meter, mut readings) = (meter().await?, request.into_inner());
        while let Some(reading) = readings.message().await? {
            *meter += reading.amount;
        }
        checked(*meter).map(Response::new)
    }

    type WatchStream = Sums;

    async fn watch(&self, _: Request<WatchRequest>) -> Reply<Sums> {
        Err(Status::unimplemented("the test does not watch"))
    }

    type AddEachStream = Sums;

    /// A failure is in the trailers here, after the sums before it.
    async fn add_each(&self, request: Request<Streaming<Reading>>) -> Reply<Sums> {
        let (mut meter, mut readings) = (meter().await?, request.into_inner());
        let mut sums = Vec::new();
        while let Some(reading) = readings.message().await? {
            *meter += reading.amount;
            sums.push(checked(*meter));
        }
        Ok(Response::new(Box::pin(stream::iter(sums))))
    }
}

async fn start() -> Vec<(Cluster, SocketAddr)> {
    start_with(3, async |builder| {
        let entities = Entities::builder().kind(Kind::<i64>::new("meter")).build();
        let cluster = entities.install(builder.shards(8)).start().await.unwrap();
        let layer = ShardLayer::new(cluster.clone(), key::header("meter"));
        let service = entities.behind(layer, MetersServer::new(Durable));
        (cluster, Router::new().fallback_service(service))
    })
    .await
}

/// Retries what was not executed: the cluster may still be forming, or failing over.
async fn add(addr: SocketAddr, amount: i64, idempotency_key: &str) -> Result<i64, Code> {
    let mut client = client(addr).await;
    for _ in 0..100 {
        let mut request = of("m", Reading { amount });
        let metadata = request.metadata_mut();
        metadata.insert("idempotency-key", idempotency_key.parse().unwrap());
        match client.add(request).await {
            Ok(sum) => return Ok(sum.into_inner().sum),
            Err(status) if status.code() == Code::Unavailable => {}
            Err(status) => return Err(status.code()),
        }
    }
    Err(Code::Unavailable)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_call_changes_its_entity_once_and_only_if_it_succeeds() {
    let mut nodes = start().await;
    let mut sum = 0;
    for (_, addr) in &nodes {
        assert_eq!(add(*addr, 4, "").await, Ok(sum + 4));
        assert_eq!(add(*addr, -99, "").await, Err(Code::FailedPrecondition));

        let mut client = client(*addr).await;
        let all = client.add_all(of("m", readings([1, 2, 3]))).await;
        sum += 10;
        assert_eq!(all.unwrap().into_inner().sum, sum);

        let each = client.add_each(of("m", readings([1, -99, 0]))).await;
        let mut each = each.unwrap().into_inner();
        assert_eq!(each.message().await.unwrap().unwrap().sum, sum + 1);
        assert_eq!(
            each.message().await.unwrap_err().code(),
            Code::FailedPrecondition
        );
        assert_eq!(add(*addr, 0, "").await, Ok(sum));
    }

    for (_, addr) in nodes.iter().cycle().take(6) {
        assert_eq!(add(*addr, 5, "once").await, Ok(sum + 5));
        assert_eq!(add(*addr, 6, "once").await, Err(Code::InvalidArgument));
    }

    // The next owner has the sum and the receipt.
    let is_owner =
        |(cluster, _): &(Cluster, _)| cluster.guard(cluster.shard_of(b"m").unwrap()).is_some();
    let owner = nodes.iter().position(is_owner).unwrap();
    nodes.remove(owner).0.stop().await;
    assert_eq!(add(nodes[0].1, 1, "").await, Ok(sum + 6));
    assert_eq!(add(nodes[1].1, 5, "once").await, Ok(sum + 5));
    assert_eq!(add(nodes[1].1, 0, "").await, Ok(sum + 6));
    for (cluster, _) in nodes {
        cluster.stop().await;
    }
}

#[test]
fn the_generated_client_works_in_a_simulation() {
    let app = |_: &()| {
        let routes = Router::new().fallback_service(MetersServer::new(Durable));
        App::new(key::header("meter"), routes).kind(Kind::<i64>::new("meter"))
    };
    sim::check(
        0..10,
        || (),
        app,
        async |cluster, _| {
            let (mut client, mut sum) = (MetersClient::new(cluster.http().clone()), 0);
            while !cluster.is_healed() {
                sum += 1;
                let added = client.add(of("m", Reading { amount: 1 })).await;
                assert_eq!(added.unwrap().into_inner().sum, sum);
            }
            let each = client.add_each(of("m", readings([1, -9_999, 0]))).await;
            let mut sums = each.unwrap().into_inner();
            assert_eq!(sums.message().await.unwrap().unwrap().sum, sum + 1);
            assert_eq!(
                sums.message().await.unwrap_err().code(),
                Code::FailedPrecondition
            );
        },
    );
}
