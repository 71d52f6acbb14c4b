// A binary min-heap. Adding or removing any entry takes logarithmic time.

/**
 * An entry, with its position in the heap. The position is -1 after its removal.
 * @template T
 * @typedef {{ key: number, value: T, index: number }} HeapEntry
 */

/** @template T */
export class Heap {
  /** @type {HeapEntry<T>[]} */
  #entries = [];

  /** The smallest key, or `Infinity` if the heap is empty. */
  get minKey() { return this.#entries.length > 0 ? this.#entries[0].key : Infinity; }

  /** @type {(key: number, value: T) => HeapEntry<T>} */
  add(key, value) {
    const entry = { key, value, index: this.#entries.length };
    this.#entries.push(entry);
    this.#restoreOrder(entry);
    return entry;
  }

  /** Returns the value with the smallest key. The heap must not be empty. */
  peek() { return this.#entries[0].value; }

  /** Removes and returns the value with the smallest key. The heap must not be empty. */
  pop() {
    const entry = this.#entries[0];
    this.remove(entry);
    return entry.value;
  }

  /**
   * Removes an entry, unless it was already removed.
   * @param {HeapEntry<T>} entry
   */
  remove(entry) {
    if (entry.index < 0) return;
    const last = /** @type {HeapEntry<T>} */ (this.#entries.pop());
    if (last !== entry) {
      this.#entries[last.index = entry.index] = last;
      this.#restoreOrder(last);
    }
    entry.index = -1;
  }

  /** @param {HeapEntry<T>} entry the only entry that may be out of order */
  #restoreOrder(entry) {
    const entries = this.#entries;
    while (entry.index > 0 && entries[(entry.index - 1) >> 1].key > entry.key) this.#swap(entry, entries[(entry.index - 1) >> 1]);
    for (let left; (left = entry.index * 2 + 1) < entries.length;) {
      const child = entries[left + 1 < entries.length && entries[left + 1].key < entries[left].key ? left + 1 : left];
      if (child.key >= entry.key) return;
      this.#swap(entry, child);
    }
  }

  /** @type {(one: HeapEntry<T>, other: HeapEntry<T>) => void} */
  #swap(one, other) {
    const { index } = one;
    this.#entries[one.index = other.index] = one;
    this.#entries[other.index = index] = other;
  }
}
