/** One durable value, shared by all pgpools that can promote. */

export type StoredValue = {
  /** Empty if there is none. */
  readonly text: string;
  /** Compare-and-swap: rejects after any write since the read, even one of the same text. */
  replace(text: string): Promise<void>;
};

/** A write that rejects may still have taken effect. */
export interface RecordStore {
  read(): Promise<StoredValue>;
}

export const writeConflict = (): Error =>
  new Error("the record or the leader changed concurrently");
