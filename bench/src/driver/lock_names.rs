//! Chooses the lock name for each acquire according to the `--names` distribution.

use std::fmt;
use std::str::FromStr;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering};

use rand::RngExt;
use rand::distr::weighted::WeightedIndex;

/// The maximum number of lock names in a distribution. More names would not change the
/// measurements.
const MAX_NAMES: u32 = 1_000_000;

/// The probability distribution from which clients choose lock names.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum NameDistribution {
    /// A separate lock for each client, so there is no contention.
    Distinct,
    /// A new lock for each cycle, like `orders/N`, so there is no contention.
    New,
    /// A single lock that all clients compete for.
    One,
    /// A uniform distribution over the given number of locks.
    Uniform(u32),
    /// A Zipf distribution with the given lock count and exponent. The probability of the n-th lock
    /// is proportional to `1 / n^exponent`.
    Zipf(u32, f64),
}

impl NameDistribution {
    /// Returns the number of lock names that the given number of clients can use at one time.
    pub fn count(self, clients: usize) -> usize {
        match self {
            Self::Distinct | Self::New => clients,
            Self::One => 1,
            Self::Uniform(count) | Self::Zipf(count, _) => count as usize,
        }
    }

    /// Returns whether two clients can request the same lock at the same time.
    pub fn is_contended(self) -> bool {
        !matches!(self, Self::Distinct | Self::New)
    }

    /// Creates a sampler for this distribution.
    pub fn sampler(self) -> NameSampler {
        match self {
            Self::Zipf(count, exponent) => NameSampler::Zipf(
                WeightedIndex::new((1..=count).map(|rank| f64::from(rank).powf(-exponent)))
                    .expect("the Zipf count and exponent were validated during parsing"),
            ),
            other => NameSampler::Plain(other),
        }
    }
}

impl FromStr for NameDistribution {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let count = |count| parse_count(count).ok_or_else(|| invalid_distribution(text));
        match text.split(':').collect::<Vec<_>>()[..] {
            ["distinct"] => Ok(Self::Distinct),
            ["new"] => Ok(Self::New),
            ["one"] => Ok(Self::One),
            ["uniform", of] => Ok(Self::Uniform(count(of)?)),
            ["zipf", of] => Ok(Self::Zipf(count(of)?, 1.0)),
            ["zipf", of, exponent] => {
                let exponent =
                    exponent.parse().ok().filter(|exponent| (0.0..=10.0).contains(exponent));
                Ok(Self::Zipf(
                    count(of)?,
                    exponent.ok_or_else(|| {
                        format!(
                            "invalid name distribution {text:?}: the Zipf exponent must be between \
                             0 and 10"
                        )
                    })?,
                ))
            }
            _ => Err(invalid_distribution(text)),
        }
    }
}

fn parse_count(text: &str) -> Option<u32> {
    text.parse().ok().filter(|count| (1..=MAX_NAMES).contains(count))
}

fn invalid_distribution(text: &str) -> String {
    format!(
        "invalid name distribution {text:?}: expected distinct, new, one, uniform:COUNT, \
                 zipf:COUNT or zipf:COUNT:EXPONENT, with a COUNT from 1 to 1000000"
    )
}

impl fmt::Display for NameDistribution {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Distinct => write!(f, "distinct"),
            Self::New => write!(f, "new"),
            Self::One => write!(f, "one"),
            Self::Uniform(count) => write!(f, "uniform over {count}"),
            Self::Zipf(count, exponent) => write!(f, "zipf over {count}, exponent {exponent}"),
        }
    }
}

/// A sampler that draws lock name indexes from a [`NameDistribution`] distribution.
#[derive(Debug)]
pub enum NameSampler {
    Plain(NameDistribution),
    Zipf(WeightedIndex<f64>),
}

impl NameSampler {
    /// Returns the zero-based index of the lock that `client` acquires next.
    pub fn choose(&self, client: usize, random: &mut impl RngExt) -> usize {
        match self {
            Self::Plain(NameDistribution::Distinct | NameDistribution::New) => client,
            Self::Plain(NameDistribution::Uniform(count)) => {
                random.random_range(0..*count) as usize
            }
            Self::Plain(_) => 0,
            Self::Zipf(weights) => random.sample(weights),
        }
    }
}

/// The default prefix of the lock names.
pub const DEFAULT_NAME_PREFIX: &str = "bench/";

/// Appends this process's random ID to `prefix`, so that its lock names are in no other use.
pub fn run_prefix(prefix: &str) -> String {
    static RUN_ID: LazyLock<u32> = LazyLock::new(rand::random);
    format!("{prefix}{:08x}/", *RUN_ID)
}

/// Returns a lock name below `prefix` that this process has not used.
pub fn new_name(prefix: &str) -> String {
    static NEXT_NUMBER: AtomicU64 = AtomicU64::new(0);
    format!("{prefix}/{}", NEXT_NUMBER.fetch_add(1, Ordering::Relaxed))
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;
    use rand::rngs::SmallRng;

    use super::*;

    fn shares(names: &str, draws: u32) -> Vec<f64> {
        let names: NameDistribution = names.parse().unwrap();
        let (chooser, mut random) = (names.sampler(), SmallRng::seed_from_u64(7));
        let mut counts = vec![0_u32; names.count(4)];
        (0..draws).for_each(|i| counts[chooser.choose(i as usize % 4, &mut random)] += 1);
        counts.into_iter().map(|count| f64::from(count) / f64::from(draws)).collect()
    }

    #[test]
    fn distinct_and_single_name_distributions() {
        assert_eq!(shares("distinct", 400), [0.25; 4]);
        assert_eq!(shares("one", 400), [1.0]);
    }

    #[test]
    fn uniform_and_zipf_distributions() {
        assert!(shares("uniform:10", 100_000).iter().all(|share| (share - 0.1).abs() < 0.01));
        let zipf = shares("zipf:100", 200_000);
        // Normalize by the 100th harmonic number.
        let sum: f64 = (1..=100).map(|n| 1.0 / f64::from(n)).sum();
        for n in [1, 2, 10, 50] {
            let expected = 1.0 / n as f64 / sum;
            assert!(
                (zipf[n - 1] / expected - 1.0).abs() < 0.1,
                "{n}: {} for {expected}",
                zipf[n - 1]
            );
        }
        assert!(zipf[99] > 0.0, "the last name should also be sampled");
        assert!(
            shares("zipf:100:0", 100_000).iter().all(|share| (share - 0.01).abs() < 0.005),
            "exponent 0 is uniform"
        );
        assert!(shares("zipf:100:3", 100_000)[0] > 0.8);
        assert_eq!(shares("zipf:1", 100), [1.0]);
        assert!(shares("zipf:1000000:10", 10_000)[0] > 0.99);
    }

    #[test]
    fn invalid_distributions_are_rejected() {
        for text in [
            "",
            "two",
            "zipf",
            "zipf:0",
            "zipf:x",
            "zipf:9:-1",
            "zipf:9:nan",
            "uniform:0",
            "uniform:99999999999",
            "one:2",
        ] {
            assert!(text.parse::<NameDistribution>().is_err(), "{text}");
        }
    }
}
