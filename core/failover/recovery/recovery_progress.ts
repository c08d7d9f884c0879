/**
 * Encodes online recovery progress as cluster event text. Any client can display it, and newer ones
 * can draw it.
 */

import type { NodeId } from "../../base/state.ts";

export type RecoveryProgress = {
  /** The current step, such as `copying the data`. */
  readonly step: string;
  /** Completed fraction of the step, from 0 to 1; undefined if unknown. */
  readonly share: number | undefined;
};

/** The step until the first one that takes time. */
export const INITIAL_STEP = "starting";

export type NodeRecovery = RecoveryProgress & { readonly node: NodeId };

export function formatProgress({ step, share }: RecoveryProgress): string {
  return `recovery: ${step}${share === undefined ? "" : `, ${Math.floor(share * 100)} %`}`;
}

/** Undefined when the event is not about a recovery. */
export function parseProgress(text: string): RecoveryProgress | undefined {
  const [, step, percent] = /^recovery: (.*?)(?:, (\d+) %)?$/.exec(text) ?? [];
  if (step === undefined) return undefined;
  return { step, share: percent === undefined ? undefined : Number(percent) / 100 };
}
