/**
 * Changes the messages of the extended protocol for a statement to which pgpool has added parameters, after
 * those of the client (core/sql/rewrite/rewrite.ts). The client does not see them.
 */

import type { BackendMessage } from "./backend.ts";
import type { FrontendMessage } from "./frontend.ts";
import { encodeText } from "./text.ts";

type Parse = Extract<FrontendMessage, { readonly kind: "Parse" }>;
type Bind = Extract<FrontendMessage, { readonly kind: "Bind" }>;
type ParameterDescription = Extract<BackendMessage, { readonly kind: "ParameterDescription" }>;

/** The types of the client's parameters stay. The server infers those of the added ones. */
export const parseWithText = (parse: Parse, sql: string): Parse => ({ ...parse, sql });

/** `first` is the number of the first added parameter, which `withParameters` has returned. */
export function bindWithValues(
  bind: Bind,
  first: number,
  values: readonly (string | null)[],
): Bind {
  const clientCount = first - 1;
  // If the client binds too few values, the server reports an error.
  if (bind.parameters.length !== clientCount) return bind;
  return {
    ...bind,
    parameterFormats: [...formatsOf(bind, clientCount), ...values.map(() => TEXT)],
    parameters: [
      ...bind.parameters,
      ...values.map((value) => (value === null ? null : encodeText(value))),
    ],
  };
}

const TEXT = 0;

/** The formats of all parameters. No format means text for all, and a single one is for all. */
function formatsOf({ parameterFormats }: Bind, count: number): readonly number[] {
  if (parameterFormats.length > 1) return parameterFormats;
  return new Array<number>(count).fill(parameterFormats[0] ?? TEXT);
}

/** The description without the added parameters. */
export function hideAddedParameters(
  description: ParameterDescription,
  first: number,
): ParameterDescription {
  return { ...description, parameterTypes: description.parameterTypes.slice(0, first - 1) };
}
