//! A proxy without a program, on a node that is no member. It forwards every request.

use std::net::SocketAddr;
use std::sync::Arc;

use funk::Cluster;
use funk::runtime::Task;
use funk::transport::BoxFuture;
use funk_http::Body;
use funk_http::internal::proxy::{Application, Failure, Lent, is_grpc};
use funk_state::Entities;
use http::Response;

use crate::error::StartError;
use crate::files::Files;
use crate::front::{Front, StartWriter};
use crate::leaving;
use crate::reserved::Reserved;
use crate::routing::Routing;
use crate::start::{Options, layer};

/// A gateway whose port is bound, and not served yet.
pub struct Gateway {
    front: Front,
    routing: Routing,
}

impl Gateway {
    /// Like [`Proxy::bind`](crate::Proxy::bind). It ignores the options for a program and its state.
    pub async fn bind(
        options: Options,
        max_files: Option<u64>,
        start_writer: StartWriter,
    ) -> Result<Self, StartError> {
        // The owners protect the paths of their hooks.
        let routing = Routing::new(options.routing, options.deadline, Reserved::new([""; 0]));
        let mut routing = routing.map_err(StartError::Setting)?;
        options.front.check_keys(&routing.routes)?;
        routing.placeholders = Some(Default::default());
        let front = Front::bind(options.front, Files::new(max_files), start_writer).await?;
        Ok(Self { front, routing })
    }

    /// The address for HTTP clients.
    pub fn address(&self) -> SocketAddr {
        self.front.address
    }

    /// Starts to serve clients. The task completes when the node has left and the last response is sent.
    pub fn start(self, cluster: &Cluster) -> Task<()> {
        // The node that receives a request serves its event stream, which takes no store.
        let layer = Entities::builder().build().serve_logs(layer(cluster));
        let routed = self
            .routing
            .around(cluster.clone(), layer.around(Arc::new(NoProgram)));
        cluster.spawn_supervised(
            "the HTTP server",
            leaving::serve(self.front, routed, cluster.clone()),
        )
    }
}

/// The layer needs an application, although a gateway owns no shard.
struct NoProgram;

impl Application for NoProgram {
    fn answer<'a>(&'a self, request: Lent<'a>) -> BoxFuture<'a, Response<Body>> {
        let failure = Failure::NotExecuted("this proxy has no program".to_owned());
        Box::pin(std::future::ready(
            failure.response(is_grpc(&request.head.headers)),
        ))
    }
}
