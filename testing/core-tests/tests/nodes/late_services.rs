//! Services that a program registers after its node has begun to serve shards (rule C6).

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use funk::internal::extension::Extension;
use funk::runtime::Environment;
use funk::transport::{BoxFuture, Stream};
use funk::{Answer, CallError, Cluster, Request, ServiceError, ServiceRequest};

use crate::clients::client;
use crate::common::{World, get, simulate, three};

/// Answers with what it is asked.
struct Echo;

impl Extension for Echo {
    fn call(
        self: Arc<Self>,
        request: ServiceRequest,
    ) -> BoxFuture<'static, Result<Bytes, ServiceError>> {
        Box::pin(async { Ok(request.body) })
    }

    fn stream(self: Arc<Self>, _: Bytes, _: Stream) -> BoxFuture<'static, ()> {
        Box::pin(async {})
    }
}

async fn owner(world: &World) -> &Cluster {
    let owner = world.node(1).cluster.call(get("a")).await.unwrap().owner;
    let nodes = (1..=3).map(|n| &world.node(n).cluster);
    nodes
        .into_iter()
        .find(|node| *node.node_id() == owner)
        .unwrap()
}

/// Has the service registered while the call is on its way.
async fn waits(
    owner: &Cluster,
    name: &str,
    call: impl Future<Output = Result<Answer, CallError>>,
) -> Result<Answer, CallError> {
    let register = async {
        Environment::current()
            .sleep(Duration::from_millis(300))
            .await;
        assert!(owner.extend(name, Arc::new(Echo)));
    };
    let (answer, ()) = tokio::join!(call, register);
    answer
}

/// Whoever misspells a name hears of it long before the deadline.
async fn soon_fails(call: impl Future<Output = Result<Answer, CallError>>) {
    let begun = Environment::current().now();
    let answer = call.await;
    assert!(
        matches!(answer, Err(CallError::NoSuchService { .. })),
        "{answer:?}"
    );
    let took = Environment::current().now().since(begun);
    assert!(took < Duration::from_millis(1_200), "{took:?}");
}

fn ask(service: &str) -> Request {
    Request::key("a", "x").service(service)
}

#[test]
fn c6_calls_of_every_node_wait_a_moment_for_a_service() {
    simulate(async {
        let world = three(6).await;
        let owner = owner(&world).await;
        for n in 1..=3 {
            let (asked, name) = (&world.node(n).cluster, format!("late {n}"));
            let answer = waits(owner, &name, asked.call(ask(&name))).await;
            assert_eq!(answer.unwrap().body, "x");
            for deadline in [100, 10_000].map(Duration::from_millis) {
                soon_fails(asked.call(ask("misspelt").deadline(deadline))).await;
            }
        }
    });
}

#[test]
fn c6_so_do_those_of_clients() {
    simulate(async {
        let world = three(6).await;
        let owner = owner(&world).await;
        let client = client(&world, &[1, 2, 3]);
        // The call reaches the extension, which rejects clients (rule C9).
        let answer = waits(owner, "late", client.call(ask("late"))).await;
        assert!(
            matches!(&answer, Err(CallError::Service(text)) if text.starts_with(b"only nodes")),
            "{answer:?}"
        );
        soon_fails(client.call(ask("misspelt"))).await;
    });
}
