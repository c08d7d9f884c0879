/** A condition that the reconciliation loop logs, because only an operator can repair it. */
export type ReplicationFault = {
  /** Identifies the fault, so it must not contain changing figures. */
  readonly message: string;
  readonly detail: string;
  readonly hint?: string;
  /** A shorter fault is expected during a restart or failover. */
  readonly afterMs: number;
};
