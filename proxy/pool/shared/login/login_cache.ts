/**
 * Caches login results by startup settings. A result also serves any other application_name, the
 * one setting that needs no validation and is often unique to a client.
 */
import { encodeBackend } from "../../../../core/wire/backend.ts";
import type { LoginResponse } from "../../../server/backend.ts";
import { internParameters, type ReportedParameters } from "../../../server/reported_parameters.ts";
import { type SessionSettings, settingsOf } from "../../../server/session_settings.ts";

type Login = {
  readonly settings: SessionSettings;
  readonly reported: ReportedParameters;
  readonly loginResponse: LoginResponse;
};

const NAME = "application_name";
const NAME_LENGTH_MAX = 63;
const SIZE_MAX = 100;

const withName = ({ values }: SessionSettings, value: string) =>
  settingsOf(new Map(values).set(NAME, value));

type Entry<T> = { readonly promise: Promise<T>; result?: T };

export class LoginCache<T extends Login> {
  /** The server's results, by `sharedKeyOf`. */
  readonly #loaded = new Map<string, Entry<T>>();
  /** By the complete settings. Separate, so that unique names evict none of the server's results. */
  readonly #named = new Map<string, T>();

  /** Undefined if only a server knows the result. */
  get(settings: SessionSettings): T | undefined {
    let result = this.#named.get(settings.key);
    if (result !== undefined) return result;
    const loaded = this.#entryFor(settings)?.result;
    if (loaded === undefined) return undefined;
    result = renamed(loaded, settings);
    setBounded(this.#named, settings.key, result);
    return result;
  }

  /** Concurrent logins share one call of `load`. Errors are not cached. */
  async getOrLoad(settings: SessionSettings, load: () => Promise<T>): Promise<T> {
    const cached = this.get(settings);
    if (cached !== undefined) return cached;
    let entry = this.#entryFor(settings);
    if (entry === undefined) {
      const key = sharedKeyOf(settings);
      entry = { promise: load() };
      setBounded(this.#loaded, key, entry);
      entry.promise.catch(() => this.#loaded.delete(key));
    }
    entry.result = await entry.promise;
    return this.get(settings) ?? renamed(entry.result, settings);
  }

  clear(): void {
    this.#loaded.clear();
    this.#named.clear();
  }

  #entryFor(settings: SessionSettings): Entry<T> | undefined {
    const entry = this.#loaded.get(sharedKeyOf(settings));
    if (entry !== undefined || reportedNameOf(settings) === undefined) return entry;
    const unnamed = new Map(settings.values);
    unnamed.delete(NAME);
    return this.#loaded.get(settingsOf(unnamed).key);
  }
}

function setBounded<T>(map: Map<string, T>, key: string, value: T): void {
  const [oldest] = map.keys();
  if (oldest !== undefined && map.size >= SIZE_MAX) map.delete(oldest);
  map.set(key, value);
}

/** Undefined if it depends on the server: its default, or how it replaces other characters. */
function reportedNameOf({ values }: SessionSettings): string | undefined {
  const name = values.get(NAME);
  return name !== undefined && /^[ -~]*$/.test(name) ? name.slice(0, NAME_LENGTH_MAX) : undefined;
}

const sharedKeyOf = (settings: SessionSettings): string =>
  reportedNameOf(settings) === undefined ? settings.key : withName(settings, "").key;

function renamed<T extends Login>(login: T, settings: SessionSettings): T {
  const name = reportedNameOf(settings);
  const isSame = name === undefined || name === login.settings.values.get(NAME);
  return isSame ? login : withApplicationName(login, name);
}

export function withApplicationName<T extends Login>(login: T, value: string): T {
  const frame = encodeBackend({ kind: "ParameterStatus", name: NAME, value });
  const parameters = new Map(login.reported.frames).set(NAME, frame);
  return {
    ...login,
    settings: withName(login.settings, value),
    reported: internParameters(parameters),
    loginResponse: { ...login.loginResponse, parameters },
  };
}
