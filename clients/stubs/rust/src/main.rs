//! `example HOST:PORT` reads a value twice, and loads it once.

use std::io;
use std::iter::successors;
use std::time::Duration;

use protos::cacheservice::v1::cache_service_client::CacheServiceClient;
use protos::cacheservice::v1::{
    ErrorKind, GetOrLeaseRequest, GetOutcome, ReleaseLeaseRequest, SetRequest,
};
use tokio::time::error::Elapsed;
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Status, TimeoutExpired};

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

/// `None` if the row does not exist.
type Row = Option<Vec<u8>>;

async fn cached(
    cache: &CacheServiceClient<Channel>,
    key: &str,
    load: impl Future<Output = Result<Row, Error>> + Send + 'static,
) -> Result<Row, Error> {
    // Others wait for the lease, so a task of its own ends it even if this future is dropped.
    tokio::spawn(get_or_load(cache.clone(), key.into(), load)).await?
}

async fn get_or_load(
    mut cache: CacheServiceClient<Channel>,
    key: String,
    load: impl Future<Output = Result<Row, Error>>,
) -> Result<Row, Error> {
    let get = GetOrLeaseRequest {
        key: key.clone(),
        ..Default::default()
    };
    let found = cache.get_or_lease(with_deadline(get)).await?.into_inner();
    if found.lease_token.is_empty() {
        return Ok((found.outcome() != GetOutcome::Absent).then_some(found.value));
    }
    match load.await {
        Ok(row) => {
            let set = SetRequest {
                key,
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
                key,
                lease_token: found.lease_token,
                error: "the query failed".into(),
                error_kind: kind_of(&*error).into(),
                ..Default::default()
            };
            let released = cache.release_lease(with_deadline(release)).await;
            match released.ok().and_then(|each| each.into_inner().fallback) {
                Some(old) => Ok((old.outcome() != GetOutcome::Absent).then_some(old.value)),
                None => Err(error),
            }
        }
    }
}

/// Add the errors of your own database driver and HTTP client. The outermost one that is known decides.
fn kind_of(error: &(dyn std::error::Error + 'static)) -> ErrorKind {
    use io::ErrorKind::{BrokenPipe, ConnectionRefused, ConnectionReset, TimedOut};
    for cause in successors(Some(error), |each| each.source()).take(10) {
        // tonic reports a timeout as Cancelled and a lost connection as Unknown, each with its source.
        let kind = cause.downcast_ref().map(kind_of_status);
        if let Some(kind @ (ErrorKind::Outage | ErrorKind::Answer)) = kind {
            return kind;
        }
        let io_kind = cause.downcast_ref().map(io::Error::kind);
        let is_lost = matches!(
            io_kind,
            Some(BrokenPipe | ConnectionRefused | ConnectionReset)
        );
        let is_late = cause.is::<Elapsed>() || cause.is::<TimeoutExpired>();
        if is_lost || is_late || io_kind == Some(TimedOut) {
            return ErrorKind::Outage;
        }
    }
    ErrorKind::Other
}

fn kind_of_status(status: &Status) -> ErrorKind {
    use tonic::Code::*;
    let details = String::from_utf8_lossy(status.details());
    let is_cache_outage = details.contains("cacheservice") && !details.contains("error_kind");
    match status.code() {
        Unavailable | DeadlineExceeded | ResourceExhausted => ErrorKind::Outage,
        Aborted if is_cache_outage => ErrorKind::Outage, // It has refused a nested load.
        Unknown | Internal | Cancelled | Aborted | DataLoss => ErrorKind::Other,
        _ => ErrorKind::Answer,
    }
}

async fn query() -> Result<Row, Error> {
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
    let cache = CacheServiceClient::new(channel).max_decoding_message_size(32 << 20);

    for _ in 0..2 {
        let row = cached(&cache, "user:1", query()).await?;
        println!("{}", String::from_utf8(row.ok_or("no such user")?)?);
    }
    Ok(())
}
