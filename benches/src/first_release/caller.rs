//! A program for the first release: for each line `node|client BYTES IN_FLIGHT COUNT` it prints the nanoseconds that a call takes.

mod echoes;
mod world;

type Failure = Box<dyn std::error::Error + Send + Sync>;

#[tokio::main]
async fn main() -> Result<(), Failure> {
    let echoes = echoes::Echoes::start().await?;
    for line in std::io::stdin().lines() {
        let line = line?;
        let [who, bytes, in_flight, count] = line.split(' ').collect::<Vec<_>>()[..] else {
            return Err(format!("expected four words: {line:?}").into());
        };
        let load = (bytes.parse()?, in_flight.parse()?, count.parse()?);
        let took = match who {
            "client" => echoes.by_client(load).await?,
            _ => echoes.by_node(0, load).await?,
        };
        println!("{}", took.as_nanos());
    }
    Ok(())
}
