/** Responses to the catalog queries for a database without user-defined code. */
import { ImplicitCode } from "../../../../proxy/client_state/code/implicit_code.ts";

const graph = {
  ...{ dependencies: [], extensionCalls: [], trees: [], functionKeys: [] },
  builtinNames: "nextval set_config",
};

/** Undefined for other queries. */
export function noCodeRow(sql: string): string[] | undefined {
  if (sql.includes("AS code_version")) return ["1", "1"];
  if (sql.includes("'extensionCalls'")) return [JSON.stringify(graph)];
  if (!sql.includes("'changedOwners'")) return undefined;
  return [JSON.stringify({ changedOwners: [], sources: [], trees: [] })];
}

export const noCodeQuery = async (sql: string) => [noCodeRow(sql) ?? []];

export const noCode = () =>
  new ImplicitCode({
    ...{ database: "d", log: { write() {} }, clock: () => 0, onExternalDdl() {} },
    query: (_, sql) => noCodeQuery(sql),
  });
