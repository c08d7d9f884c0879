/** The memcached operations in use. All reject on connection failure or timeout. */
export interface SharedStore {
  get(key: string): Promise<Uint8Array | undefined>;
  /** Stores a value. False when it is too large. `seconds`: 0 for no expiry. */
  set(key: string, value: Uint8Array, seconds: number): Promise<boolean>;
  /** Adds to a counter, which begins at 0, never becomes negative, and expires after `seconds`. */
  count(key: string, by: 1 | -1, seconds: number): Promise<void>;
  delete(key: string): Promise<void>;
}
