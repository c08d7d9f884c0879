/** The inputs of one run of `pgpool rejoin`. */
import type { Progress } from "../cli/progress.ts";
import type { Primary } from "./find_primary.ts";
import type { Journal } from "./journal.ts";
import type { Programs } from "./programs.ts";
import type { Overrides } from "./replication.ts";

export type RejoinOptions = {
  /** The real path of the data directory. */
  readonly directory: string;
  readonly journal: Journal;
  readonly overrides: Overrides;
  readonly configFile: string | undefined;
  readonly discardsDiverged: boolean;
  readonly startsServer: boolean;
  readonly logFile: string;
  readonly timeoutSeconds: number;
  readonly progress: Progress;
  readonly warn: (message: string) => void;
};

export type Job = RejoinOptions & { readonly programs: Programs; readonly primary: Primary };
