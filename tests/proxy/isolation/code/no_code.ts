/** Responses to the catalog queries for a database without user-defined code. */
import { ImplicitCode } from "../../../../proxy/isolation/code/implicit_code.ts";
import { catalogValue, newCatalog } from "../../catalog/fake_catalogs.ts";

/** Undefined for other queries. */
export function noCodeRow(sql: string): string[] | undefined {
  const value = catalogValue(sql);
  return value === undefined ? undefined : [value];
}

export const noCode = () =>
  new ImplicitCode({
    ...{ database: "d", log: { write() {} }, catalog: newCatalog() },
    query: async (_, sql) => catalogValue(sql) ?? "",
  });
