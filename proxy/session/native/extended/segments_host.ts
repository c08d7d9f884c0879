/** The functions of a session in native replication that `Segments` uses. */

import type { StatementAnalysis } from "../../../../core/sql/analysis/analyze.ts";
import type { StatementText } from "../../../protocol/statement_text.ts";
import type { InternalResponses } from "../../handler/internal_responses.ts";
import type { ClientNames } from "../../statements/client_names.ts";
import type { CommitCoordinator } from "../commit_coordinator.ts";
import type { Destinations } from "../destinations.ts";
import type { LastCommit } from "../last_commit.ts";
import type { Replica } from "../replica.ts";
import type { ReplicaGroup } from "../replica_group.ts";
import type { RequestExecutor } from "../request_executor.ts";
import type { ReplicaGroupHost } from "../scripts.ts";
import type { ReplicatedStatement } from "./segment_messages.ts";

export interface SegmentsHost extends ReplicaGroupHost {
  readonly group: ReplicaGroup;
  readonly coordinator: CommitCoordinator;
  readonly lastCommit: LastCommit;
  readonly executor: RequestExecutor;
  readonly names: ClientNames<ReplicatedStatement, Replica>;
  readonly internalResponses: InternalResponses;
  readonly destinations: Destinations;
  /** The segment has failed, so messages are ignored until Sync. */
  discarding: boolean;
  /** The client has disconnected; the session only finishes work that some nodes have started. */
  readonly isClientGone: boolean;
  /** Whether the client's next messages have been received, up to a Query, a Sync or a Flush. */
  readonly hasNextRequest: boolean;
  /** The statement with which these messages begin, if they are a Query, a Parse or a Bind. */
  readonly nextStatement: StatementText | undefined;
  /** Whether changed parameters or notifications must come before the next ReadyForQuery. */
  readonly hasAsyncMessages: boolean;
  /** Keeps the client's next request from being sent with a commit (`LastCommit`), as other work may come first. */
  clearNextRequest(): void;
  /** `isParsed`: pgpool tried to parse the SQL. */
  onSent(analysis: StatementAnalysis, sql: string, isParsed?: boolean): void;
  /** Called when a statement's response is complete. */
  onDone(analysis: StatementAnalysis, failed: boolean, replicas: readonly Replica[]): void;
  /** Called when the response to a Query has been sent to the client. */
  onQueryDone(analysis: StatementAnalysis, failed: boolean, replicas: readonly Replica[]): void;
  /** Sends ReadyForQuery to the client. `last` is the message that has completed the statement. */
  ready(last?: Uint8Array): void;
  /** Reports a protocol violation to the client and terminates the session. */
  violation(message: string): void;
}
