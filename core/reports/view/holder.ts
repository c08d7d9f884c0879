/** Who holds a connection of a shared pool, and why. */

export const holderStates = [
  "active",
  "idle_in_transaction",
  /** Idle, with session state that prevents the release. */
  "pinned",
  /** Idle for another reason, such as session mode. */
  "idle",
  /** The client waits for another server. */
  "waiting",
  /** The client has disconnected, but its statement still runs. */
  "abandoned",
  /** Isolation work, a login, a catalog lookup or a shared LISTEN connection. */
  "internal",
] as const;
export type HolderState = (typeof holderStates)[number];

export type Holder = {
  readonly state: HolderState;
  /** Empty unless the state is `pinned`. */
  readonly pinReason: string;
  /** An idle transaction that `lazy_transactions` would probably take off its connection. */
  readonly hasOnlyRead?: boolean | undefined;
  /** The source. Its fields are empty, and `pid` is 0, if it is unknown, evicted or hidden. */
  readonly application: string;
  /** The last statement sent, without constants. */
  readonly query: string;
  /** As in the statement statistics. */
  readonly queryId: string;
  /** Differs from the pool's user if that is forced. */
  readonly clientUser: string;
  /** One of the clients, from a recent sample. */
  readonly pid: number;
  /** The viewer may not see the source. */
  readonly isRedacted?: boolean | undefined;
};

export type HolderTime = Holder & {
  /** Connection time. It decays, so that it covers about the last ten minutes. */
  readonly seconds: number;
};

export const NO_SOURCE = {
  application: "",
  query: "",
  queryId: "",
  clientUser: "",
  pid: 0,
} as const;
