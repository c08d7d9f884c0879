-- The context is NULL for a write that did not come from a request.
CREATE TABLE history (tenant text, number int, amount int, operation text, context text);

CREATE FUNCTION record_history() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
  INSERT INTO history
    VALUES (NEW.tenant, NEW.number, NEW.amount, TG_OP, current_setting('history.context', true));
  RETURN NULL;
END $$;

CREATE TRIGGER record_history AFTER INSERT OR UPDATE ON invoices
  FOR EACH ROW EXECUTE FUNCTION record_history();
