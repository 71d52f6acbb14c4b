//! A rate limiter (generic cell rate algorithm) that allows a burst of one second's worth of
//! permits.

/// One second in nanoseconds.
const SECOND: u64 = 1_000_000_000;

/// Takes one permit. Returns the limiter's new state, or `None` if the rate is exceeded.
///
/// The state `used` is the time up to which permits have been consumed. Both `used` and `now` are
/// nanoseconds since the same origin.
pub fn take(per_second: u32, used: u64, now: u64) -> Option<u64> {
    let interval = SECOND / u64::from(per_second.max(1));
    let next = used.max(now) + interval;
    if next <= now + SECOND { Some(next) } else { None }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// Covers any spacing of requests.
        #[test]
        fn permits_never_exceed_the_burst_plus_the_rate(
            per_second in 1_u32..10_000, pauses in prop::collection::vec(0_u64..SECOND / 3, 1..200),
        ) {
            let (mut used, mut now, mut taken) = (0, 5 * SECOND, 0_u64);
            let began = now;
            for pause in pauses {
                now += pause;
                while let Some(next) = take(per_second, used, now) {
                    (used, taken) = (next, taken + 1);
                }
                let whole = u64::from(per_second) * (SECOND + now - began) / SECOND;
                prop_assert!(taken <= whole + 1, "{taken} of {whole}");
                prop_assert!(taken + 1 >= whole * 9 / 10 || pause > 0, "{taken} of {whole}");
            }
        }
    }

    #[test]
    fn a_full_burst_is_followed_by_one_permit_per_interval() {
        let (mut used, now) = (0, 9 * SECOND);
        for _ in 0..4 {
            used = take(4, used, now).unwrap();
        }
        assert_eq!(take(4, used, now), None);
        assert_eq!(take(4, used, now + SECOND / 4 - 1), None);
        assert!(take(4, used, now + SECOND / 4).is_some());
    }
}
