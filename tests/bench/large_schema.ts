/** A multi-tenant database: each schema has the same tables, with foreign keys, a view and a trigger. */
export const TABLES_PER_SCHEMA = 20;

export function tenantSql(schema: string): string {
  const tables = Array.from({ length: TABLES_PER_SCHEMA }, (_, n) => {
    const key = n % 5 === 1 ? `REFERENCES ${schema}.t0 ON DELETE CASCADE` : "";
    return `CREATE TABLE ${schema}.t${n} (id int PRIMARY KEY, parent int ${key}, at timestamptz DEFAULT now());`;
  });
  return `CREATE SCHEMA ${schema}; ${tables.join(" ")}
    CREATE VIEW ${schema}.v AS SELECT id FROM ${schema}.t0 JOIN ${schema}.t1 USING (id);
    CREATE FUNCTION ${schema}.touch() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN NEW.at := now(); RETURN NEW; END';
    CREATE TRIGGER touch BEFORE UPDATE ON ${schema}.t0 FOR EACH ROW EXECUTE PROCEDURE ${schema}.touch();`;
}
