-- Member n belongs to the tenant 'tn'. Each tenant starts with the invoices 1 to 12.
CREATE TABLE members (id int PRIMARY KEY, tenant text NOT NULL);
INSERT INTO members SELECT n, 't' || n FROM generate_series(1, 20) n;

CREATE TABLE invoices (
  id serial PRIMARY KEY,
  tenant text NOT NULL,
  number int NOT NULL,
  amount int NOT NULL,
  UNIQUE (tenant, number)
);
INSERT INTO invoices (tenant, number, amount)
  SELECT tenant, n, id * n FROM members, generate_series(1, 12) n;

-- Without nullif(), as most applications write it.
ALTER TABLE invoices ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY;
CREATE POLICY own ON invoices USING (tenant = current_setting('app.tenant', true));

CREATE SCHEMA reporting;
CREATE TABLE reporting.rates AS SELECT 3 AS rate;
