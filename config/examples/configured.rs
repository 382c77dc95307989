//! A node that is configured like `funk node`: by flags, `FUNK_*` variables and a file. Started twice, it is a cluster of two.
use bytes::Bytes;
use clap::Parser;
use funk::{Request, Service, ServiceError, ServiceRequest};
use funk_config::Config;

#[derive(Parser)]
struct Arguments {
    #[command(flatten)]
    funk: Config,
    /// Who is greeted
    #[arg(default_value = "world")]
    who: String,
}

struct Greeter;

impl Service for Greeter {
    async fn call(&self, request: ServiceRequest) -> Result<Bytes, ServiceError> {
        let name = String::from_utf8_lossy(&request.key);
        Ok(format!("hello {name}").into())
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let arguments = Arguments::parse();
    let node = arguments.funk.load()?.prepare()?;
    let within = node.shutdown_timeout();
    let cluster = node.start(|builder| builder.service(Greeter)).await?;

    let answer = cluster.call(Request::key(arguments.who, "")).await?;
    println!("{} says {}", answer.owner, str::from_utf8(&answer.body)?);
    cluster.shutdown_signal()?.await;
    cluster.shutdown(within).await;
    Ok(())
}
