/**
 * Tracks the settings fingerprint of a pool's connections. A reload changes it without notice, and
 * ALTER ROLE only for new connections. So each connection has its own, and one check covers all
 * connections to a server that have the same.
 */

import type { NodeId } from "../../core/base/state.ts";
import { encodeText } from "../../core/wire/text.ts";
import { closeOf, parseOf } from "../protocol/internal_messages.ts";
import { concatenated } from "../protocol/partial_frame.ts";
import { fieldOf } from "../protocol/server_frames.ts";
import type { SessionSettings } from "../server/session_settings.ts";
import type { Fingerprint } from "../session/statements/plan_approval.ts";
import type { StatementCache } from "../session/statements/statement_cache.ts";
import { GenerationalCache } from "../util/generational_cache.ts";
import { FINGERPRINT_SQL, fingerprintSettings, parseFingerprint } from "./fingerprint.ts";
import { run, type Step } from "./savepoint.ts";

/** A reload is asynchronous, so a client cannot rely on it sooner. */
const CHECK_INTERVAL_MS = 100;
/** One request renews the check early, so that the requests sent during its round trip need none. */
const RENEWAL_INTERVAL_MS = CHECK_INTERVAL_MS / 2;
/** An audited connection may run no further check, and then follows the server's other ones. */
const LIFETIME_MS = 60_000;
const KEYS_MAX = 100;

const STATEMENT = "pgpool_settings";
const CHANGED = "pgpool: server settings have changed to ";

/** The statement fails, with the new fingerprint in its message, so that the server skips the request. */
export const prepareSettingsCheck: Step = {
  messages: concatenated([
    closeOf(STATEMENT),
    parseOf(
      STATEMENT,
      `SELECT WHERE CASE WHEN ${FINGERPRINT_SQL} OPERATOR(pg_catalog.=) $1::pg_catalog.text THEN false
        ELSE pg_catalog.concat('${CHANGED}[', ${FINGERPRINT_SQL}, ']')::pg_catalog.int4 IS NULL END`,
    ),
  ]),
  responses: 2,
};
const reportedFingerprint = new RegExp(String.raw`${CHANGED}\[(.*)\]`, "s");

/** What one request assumes about its connection. */
export interface SettingsCheck {
  readonly expected: Fingerprint;
  readonly isDue: boolean;
  step(): Step;
  onSuccess(): void;
  /** Returns whether the error reports other settings. */
  onFailure(error: Uint8Array): boolean;
}

type Observation = { readonly fingerprint: Fingerprint; readonly checkedAt: number };
type SharedObservation = Observation & { requestedAt: number };

const NEVER = Number.NEGATIVE_INFINITY;

/** One per pool. */
export class ServerSettings {
  /** By the key of the client's settings, which override those of the server. */
  readonly #byConnection = new WeakMap<StatementCache, GenerationalCache<Observation>>();
  /** By node and that key. Also the best guess for a new connection. */
  readonly #latest = new GenerationalCache<SharedObservation>({ countMax: KEYS_MAX });

  record(
    node: NodeId,
    settings: SessionSettings,
    fingerprint: Fingerprint,
    checkedAt = NEVER,
  ): void {
    const key = `${node} ${keyOf(settings)}`;
    const requestedAt = this.#latest.get(key)?.requestedAt ?? NEVER;
    this.#latest.set(key, { fingerprint, checkedAt, requestedAt });
  }

  /** `fallback` is from any server, under the same client settings. */
  checkOf(
    { node, cache }: { readonly node: NodeId; readonly cache: StatementCache },
    settings: SessionSettings,
    fallback: Fingerprint,
    now: number,
  ): SettingsCheck {
    const key = keyOf(settings);
    const last = this.#byConnection.get(cache)?.get(key);
    const own = last !== undefined && now - last.checkedAt < LIFETIME_MS ? last : undefined;
    const latest = this.#latest.get(`${node} ${key}`);
    const expected = (own ?? latest)?.fingerprint ?? fallback;
    const observe = (fingerprint: Fingerprint) => {
      const observations =
        this.#byConnection.get(cache) ?? new GenerationalCache({ countMax: KEYS_MAX });
      observations.set(key, { fingerprint, checkedAt: now });
      this.#byConnection.set(cache, observations);
      this.record(node, settings, fingerprint, now);
    };
    return {
      expected,
      isDue: isDue(own, latest, now),
      step() {
        if (latest !== undefined) latest.requestedAt = now;
        return run(STATEMENT, [encodeText(expected.text)]);
      },
      onSuccess: () => observe(expected),
      onFailure(error) {
        const text = reportedFingerprint.exec(fieldOf(error, "M") ?? "")?.[1];
        if (text !== undefined) observe(parseFingerprint(text));
        return text !== undefined;
      },
    };
  }
}

function isDue(
  own: Observation | undefined,
  latest: SharedObservation | undefined,
  now: number,
): boolean {
  if (own === undefined) return true;
  if (now - own.checkedAt < CHECK_INTERVAL_MS) return false;
  if (latest?.fingerprint.text !== own.fingerprint.text) return true;
  return (
    now - latest.checkedAt >= CHECK_INTERVAL_MS || now - latest.requestedAt >= RENEWAL_INTERVAL_MS
  );
}

const keys = new WeakMap<SessionSettings, string>();

function keyOf(settings: SessionSettings): string {
  let key = keys.get(settings);
  if (key === undefined) {
    key = JSON.stringify(fingerprintSettings.map((name) => settings.values.get(name)));
    keys.set(settings, key);
  }
  return key;
}
