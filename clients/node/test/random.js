// A seeded random number generator for property tests.

/**
 * Returns a function that gives a pseudo-random integer from 0 up to, but excluding, its argument.
 * @type {(seed: number) => (limit: number) => number}
 */
export function seededRandom(seed) {
  let state = Math.imul(seed, 0x9e3779b9);
  return (limit) => {
    state = (Math.imul(state, 1_664_525) + 1_013_904_223) >>> 0;
    return Math.floor(state / 2 ** 32 * limit);
  };
}
