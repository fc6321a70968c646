//! Connects to one of several addresses: "happy eyeballs" (RFC 8305).

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use rand::RngExt;
use tokio::time::sleep;

use super::names::UpstreamEndpoint;
use super::{Io, Net};

/// The delay before the next address is tried in parallel (RFC 8305 section 5).
const ATTEMPT_DELAY: Duration = Duration::from_millis(250);

/// Orders addresses by priority, then randomly by weight, and then alternates the address families (RFC 8305 section 4). `starts_with_v4`
/// says which family goes first.
pub(super) fn order(endpoints: &[UpstreamEndpoint], starts_with_v4: bool, rng: &mut impl RngExt) -> Vec<SocketAddr> {
    let mut ordered = Vec::with_capacity(endpoints.len());
    for group in endpoints.chunk_by(|one, other| one.priority == other.priority) {
        let mut drawn: Vec<(f64, SocketAddr)> = group.iter().map(|endpoint| (draw(endpoint.weight, rng), endpoint.address)).collect();
        drawn.sort_by(|one, other| one.0.total_cmp(&other.0));
        let (first, second): (Vec<_>, Vec<_>) =
            drawn.into_iter().map(|(_, address)| address).partition(|address| address.is_ipv4() == starts_with_v4);
        let (mut first, mut second) = (first.into_iter(), second.into_iter());
        while first.len() + second.len() > 0 {
            ordered.extend(first.next());
            ordered.extend(second.next());
        }
    }
    ordered
}

/// A sort key for a weighted shuffle. Weight 0 counts as very small (RFC 2782).
fn draw(weight: u16, rng: &mut impl RngExt) -> f64 {
    let weight = if weight == 0 { 0.01 } else { f64::from(weight) };
    -rng.random::<f64>().max(f64::MIN_POSITIVE).ln() / weight
}

/// Returns the first connection that succeeds, and cancels the other attempts.
///
/// # Errors
/// The last error, if all addresses fail.
pub(super) async fn dial(net: &dyn Net, addresses: &[SocketAddr]) -> io::Result<(SocketAddr, Box<dyn Io>)> {
    if let [address] = addresses {
        return attempt(net, *address).await;
    }
    let mut waiting = addresses.iter();
    let mut attempts = FuturesUnordered::new();
    let mut last_error = io::Error::new(io::ErrorKind::NotFound, "there is no address");
    loop {
        if let Some(address) = waiting.next() {
            attempts.push(attempt(net, *address));
        } else if attempts.is_empty() {
            return Err(last_error);
        }
        let is_last = waiting.len() == 0;
        tokio::select! {
            biased;
            Some(result) = attempts.next() => match result {
                Ok(connected) => return Ok(connected),
                Err(error) => last_error = error,
            },
            () = sleep(ATTEMPT_DELAY), if !is_last => {}
        }
    }
}

async fn attempt(net: &dyn Net, address: SocketAddr) -> io::Result<(SocketAddr, Box<dyn Io>)> {
    match net.connect(address).await {
        Ok(io) => Ok((address, io)),
        Err(error) => Err(io::Error::new(error.kind(), format!("{address}: {error}"))),
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::BoxFuture;
    use rand::SeedableRng;
    use rand::rngs::SmallRng;
    use tokio::time::Instant;

    use super::super::Resolved;
    use super::*;

    /// A network in which IPv6 addresses never respond, and addresses that end in 9 refuse.
    struct HalfDead;

    impl Net for HalfDead {
        fn resolve(&self, _: &str) -> BoxFuture<'static, io::Result<Resolved>> {
            Box::pin(std::future::pending())
        }

        fn connect(&self, to: SocketAddr) -> BoxFuture<'static, io::Result<Box<dyn Io>>> {
            Box::pin(async move {
                match to {
                    SocketAddr::V6(_) => std::future::pending().await,
                    SocketAddr::V4(to) if to.ip().octets()[3] == 9 => Err(io::ErrorKind::ConnectionRefused.into()),
                    SocketAddr::V4(_) => Ok(Box::new(tokio::io::empty()) as Box<dyn Io>),
                }
            })
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_unresponsive_address_does_not_block_the_others() {
        let dial = async |addresses: &[&str]| {
            let addresses: Vec<SocketAddr> = addresses.iter().map(|address| address.parse().unwrap()).collect();
            let began = Instant::now();
            let reached = dial(&HalfDead, &addresses).await.map(|(address, _)| address.to_string());
            (reached.map_err(|error| error.to_string()), began.elapsed().as_millis())
        };
        assert_eq!(dial(&["[fd00::1]:1", "10.0.0.1:1"]).await, (Ok("10.0.0.1:1".to_owned()), 250));
        assert_eq!(dial(&["10.0.0.9:1", "10.0.0.1:1"]).await, (Ok("10.0.0.1:1".to_owned()), 0), "a refused connection causes no delay");
        assert_eq!(dial(&["10.0.0.9:1", "10.1.0.9:1"]).await, (Err("10.1.0.9:1: connection refused".to_owned()), 0));
    }

    fn endpoint(address: &str, priority: u16, weight: u16) -> UpstreamEndpoint {
        UpstreamEndpoint { address: address.parse().unwrap(), priority, weight }
    }

    #[test]
    fn families_alternate_and_lower_priorities_come_last() {
        let endpoints =
            [endpoint("10.0.0.1:1", 0, 1), endpoint("10.0.0.2:1", 0, 1), endpoint("[fd00::1]:1", 0, 1), endpoint("10.0.0.3:1", 5, 1)];
        for seed in 0..50 {
            let order = order(&endpoints, false, &mut SmallRng::seed_from_u64(seed));
            assert_eq!(order.iter().map(SocketAddr::is_ipv6).collect::<Vec<_>>(), [true, false, false, false]);
            assert_eq!(order[3].to_string(), "10.0.0.3:1");
        }
        assert!(order(&endpoints, true, &mut SmallRng::seed_from_u64(1))[1].is_ipv6());
    }

    #[test]
    fn srv_targets_come_first_in_proportion_to_their_weight() {
        let endpoints = [endpoint("10.0.0.1:1", 0, 3), endpoint("10.0.0.2:1", 0, 1), endpoint("10.0.0.3:1", 0, 0)];
        let mut rng = SmallRng::seed_from_u64(7);
        let first = (0..4000).filter(|_| order(&endpoints, true, &mut rng)[0].to_string() == "10.0.0.1:1").count();
        assert!((2850..3150).contains(&first), "{first}");
    }
}
