//! `example HOST:PORT` reads a value twice, and loads it once.

use std::time::Duration;

use protos::cacheservice::v1::cache_service_client::CacheServiceClient;
use protos::cacheservice::v1::{GetOrLeaseRequest, GetOutcome, ReleaseLeaseRequest, SetRequest};
use tonic::Request;
use tonic::transport::{Channel, Endpoint};

#[allow(dead_code)]
mod protos {
    tonic::include_proto!("protos");
}

/// Unlike `Endpoint::timeout`, this tells the node the deadline.
fn with_deadline<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(Duration::from_secs(15));
    request
}

type Error = Box<dyn std::error::Error + Send + Sync>;

/// `load` returns `None` if the row does not exist.
async fn cached(
    cache: &mut CacheServiceClient<Channel>,
    key: &str,
    load: impl Future<Output = Result<Option<Vec<u8>>, Error>>,
) -> Result<Option<Vec<u8>>, Error> {
    let get = GetOrLeaseRequest {
        key: key.into(),
        ..Default::default()
    };
    let found = cache.get_or_lease(with_deadline(get)).await?.into_inner();
    let outcome = found.outcome();
    let value = (outcome != GetOutcome::Absent).then_some(found.value);
    if found.lease_token.is_empty() {
        return Ok(value);
    }
    match load.await {
        Ok(row) => {
            let set = SetRequest {
                key: key.into(),
                lease_token: found.lease_token,
                value: row.clone().unwrap_or_default(),
                absent: row.is_none(),
                ttl_seconds: 300.0,
                ..Default::default()
            };
            // The value is good even if it is not cached.
            let _ = cache.set(with_deadline(set)).await;
            Ok(row)
        }
        Err(error) => {
            let release = ReleaseLeaseRequest {
                key: key.into(),
                lease_token: found.lease_token,
                error: "the query failed".into(),
                ..Default::default()
            };
            let _ = cache.release_lease(with_deadline(release)).await;
            match outcome {
                GetOutcome::Miss => Err(error),
                _ => Ok(value),
            }
        }
    }
}

async fn query() -> Result<Option<Vec<u8>>, Error> {
    println!("querying the database");
    Ok(Some("Ada".into()))
}

#[tokio::main]
async fn main() -> Result<(), Error> {
    let host_and_port = std::env::args().nth(1).ok_or("usage: example HOST:PORT")?;
    let channel = Endpoint::from_shared(format!("http://{host_and_port}"))?
        .connect_timeout(Duration::from_secs(5))
        .http2_keep_alive_interval(Duration::from_secs(10))
        .keep_alive_timeout(Duration::from_secs(5))
        .connect_lazy();
    let mut cache = CacheServiceClient::new(channel).max_decoding_message_size(32 << 20);

    for _ in 0..2 {
        let row = cached(&mut cache, "user:1", query()).await?;
        println!("{}", String::from_utf8(row.ok_or("no such user")?)?);
    }
    Ok(())
}
