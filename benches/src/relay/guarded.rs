//! The least that a proxy with strict ownership does: hyper with timeouts and a pool, and a guard or a call of funk. It checks nothing
//! that the client sends, and cannot retry.

use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use funk::extension::Worked;
use funk::{Cluster, NodeId, Service, ServiceError, ServiceRequest};
use funk_config::Config;
use http::{HeaderValue, Request, Response};
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::server::conn::http1::Builder;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::net::{TcpListener, TcpStream};

use super::message::{decode_request, decode_response, encode_request, encode_response};
use super::{FROM_ORIGIN, TO_CLIENT, TO_PROGRAM, Upstream, add, connect};
use crate::Failure;
use crate::threads::{group_write, pace_burst};

/// As in `funk proxy`.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(65);
const DEADLINE: Duration = Duration::from_secs(30);

#[derive(clap::Args)]
pub(crate) struct GuardedRelay {
    #[command(flatten)]
    config: Config,
    #[arg(long)]
    http: SocketAddr,
    #[arg(long)]
    upstream: SocketAddr,
}

#[derive(Clone)]
struct Program {
    addr: SocketAddr,
    idle: Arc<Mutex<Vec<Upstream<TcpStream>>>>,
}

impl Program {
    fn idle(&self) -> MutexGuard<'_, Vec<Upstream<TcpStream>>> {
        self.idle.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn send(&self, request: Request<()>) -> Result<Response<Bytes>, Failure> {
        let idle = self.idle().pop();
        let mut upstream = match idle {
            Some(upstream) => upstream,
            None => Upstream::new(connect(self.addr).await?),
        };
        let response = upstream.send(request, TO_PROGRAM).await?;
        self.idle().push(upstream);
        Ok(response)
    }

    /// Returns the response and the owner that has sent it.
    async fn route(
        &self,
        cluster: &Cluster,
        mut request: Request<()>,
    ) -> Option<(Response<Bytes>, NodeId)> {
        add(request.headers_mut(), &FROM_ORIGIN);
        let key = request.uri().path().as_bytes();
        let Some(guard) = cluster.guard(cluster.shard_of(key)?) else {
            let message = encode_request(&request).ok()?;
            let call = funk::Request::key(Bytes::copy_from_slice(key), message);
            let answer = cluster.call(call).await.ok()?;
            return Some((decode_response(&answer.body).ok()?, answer.owner));
        };
        let send = async |_guard| self.send(request).await;
        match cluster.work(guard, DEADLINE, send).await {
            Worked::Done(response) => Some((response.ok()?, cluster.node_id().clone())),
            _ => None,
        }
    }
}

impl Service for Program {
    async fn call(&self, call: ServiceRequest) -> Result<Bytes, ServiceError> {
        let respond = async { encode_response(&self.send(decode_request(&call.body)?).await?) };
        Ok(respond.await.map_err(|error| error.to_string())?)
    }
}

impl GuardedRelay {
    pub(crate) async fn run(self) -> Result<(), Failure> {
        let program = Program {
            addr: self.upstream,
            idle: Arc::default(),
        };
        let listener = TcpListener::bind(self.http).await?;
        let node = self.config.load()?.prepare()?;
        let cluster = node
            .start(|builder| builder.service(program.clone()))
            .await?;
        loop {
            tokio::spawn(serve(
                listener.accept().await?.0,
                cluster.clone(),
                program.clone(),
            ));
        }
    }
}

async fn serve(client: TcpStream, cluster: Cluster, program: Program) -> Result<(), Failure> {
    client.set_nodelay(true)?;
    let (cluster, program) = (&cluster, &program);
    let forward = move |request: Request<Incoming>| async move {
        pace_burst().await;
        let routed = program.route(cluster, request.map(drop)).await;
        let (mut response, owner) = routed.ok_or(io::ErrorKind::Other)?;
        add(response.headers_mut(), &TO_CLIENT);
        let owner = HeaderValue::from_str(owner.as_str()).map_err(io::Error::other)?;
        response.headers_mut().insert(funk_http::OWNER, owner);
        group_write().await;
        io::Result::Ok(response.map(Full::new))
    };
    let mut server = Builder::new();
    server
        .timer(TokioTimer::new())
        .header_read_timeout(CLIENT_TIMEOUT);
    let connection = server.serve_connection(TokioIo::new(client), service_fn(forward));
    Ok(connection.await?)
}
