/** Counts the isolation work of one shared pool. */
import {
  type IsolationCause,
  type IsolationWork,
  isolationWork,
} from "../../core/admin/isolation.ts";

export interface IsolationStats {
  record(work: IsolationWork, cause: IsolationCause | undefined): void;
}

export class PoolIsolation implements IsolationStats {
  readonly totals = Object.fromEntries(isolationWork.map((work) => [work, 0])) as Record<
    IsolationWork,
    number
  >;

  record(work: IsolationWork, _cause: IsolationCause | undefined): void {
    this.totals[work]++;
  }
}
