/** Adapts a cached login to another application_name, the one setting that needs no validation. */
import { encodeBackend } from "../../../core/wire/backend.ts";
import type { LoginResponse } from "../../backend/backend.ts";
import {
  internParameters,
  type ReportedParameters,
} from "../../client_state/settings/reported_parameters.ts";
import { type SessionSettings, settingsOf } from "../../client_state/settings/session_settings.ts";

type Login = {
  readonly settings: SessionSettings;
  readonly reported: ReportedParameters;
  readonly loginResponse: LoginResponse;
};

const NAME = "application_name";
const NAME_LENGTH_MAX = 63;

const withName = ({ values }: SessionSettings, value: string) =>
  settingsOf(new Map(values).set(NAME, value));

/** `login` resulted from `startup`. Undefined if only a server knows the result of `wanted`. */
export function renamedLogin<T extends Login>(
  login: T,
  startup: SessionSettings,
  wanted: SessionSettings,
): T | undefined {
  if (startup.key === wanted.key) return login;
  const name = wanted.values.get(NAME);
  // The replacement of other characters depends on the server version.
  if (name === undefined || !/^[ -~]*$/.test(name)) return undefined;
  if (withName(startup, name).key !== wanted.key) return undefined;
  return withApplicationName(login, name.slice(0, NAME_LENGTH_MAX));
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
