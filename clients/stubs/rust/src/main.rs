//! `example HOST:PORT` stores a value, reads it and prints it.

use std::time::Duration;

use protos::cacheservice::v1::{GetRequest, SetRequest, cache_service_client::CacheServiceClient};
use tonic::{Request, transport::Endpoint};

#[allow(dead_code)]
mod protos {
    tonic::include_proto!("protos");
}

/// Unlike `Endpoint::timeout`, this tells the node the deadline.
fn with_deadline<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(Duration::from_secs(10));
    request
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let host_and_port = std::env::args().nth(1).ok_or("usage: example HOST:PORT")?;
    let channel = Endpoint::from_shared(format!("http://{host_and_port}"))?
        .connect_timeout(Duration::from_secs(5))
        .http2_keep_alive_interval(Duration::from_secs(10))
        .keep_alive_timeout(Duration::from_secs(5))
        .connect_lazy();
    let mut cache = CacheServiceClient::new(channel).max_decoding_message_size(32 << 20);

    let set = SetRequest {
        key: "user:1".into(),
        value: "Ada".into(),
        ..Default::default()
    };
    cache.set(with_deadline(set)).await?;
    let get = GetRequest {
        key: "user:1".into(),
        ..Default::default()
    };
    let found = cache.get(with_deadline(get)).await?.into_inner();
    println!("{}", String::from_utf8(found.value)?);
    Ok(())
}
