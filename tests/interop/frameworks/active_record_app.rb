# ActiveRecord, with the tenant in a session-level setting as in the multitenancy gems. See driver.ts.
require "active_record"
require "json"

ActiveRecord::Base.establish_connection(
  adapter: "postgresql",
  database: ENV.fetch("PGDATABASE"),
  pool: Integer(ENV.fetch("CLIENTS")),
  checkout_timeout: 60,
  variables: { statement_timeout: "5min" }
)
ActiveRecord::Migration.verbose = false

class Member < ActiveRecord::Base; end

class Invoice < ActiveRecord::Base
  # Avoids SELECT *, whose prepared statement would fail once per connection after the migration.
  self.ignored_columns = ["note"]
end

class AddNote < ActiveRecord::Migration[6.1]
  disable_ddl_transaction!

  def change
    add_column :invoices, :note, :text
    add_index :invoices, :amount, algorithm: :concurrently
  end
end

class Requests
  def initialize(member, number)
    @member = member
    @number = number
  end

  def list = with_tenant { latest }

  def create
    with_tenant { |tenant| Invoice.create!(tenant: tenant, number: @number, amount: @member).reload.amount }
  end

  def update
    with_tenant do
      invoice = Invoice.find_by!(number: 1)
      invoice.with_lock { invoice.update!(amount: invoice.amount + @number) }
      invoice.reload.amount
    end
  end

  def anonymous = [Member.find_by(id: 0), latest]

  def duplicate
    with_tenant do |tenant|
      Invoice.transaction do
        Invoice.create!(tenant: tenant, number: @number, amount: 0)
        Invoice.transaction(requires_new: true) { Invoice.create!(tenant: tenant, number: 1, amount: 0) }
      end
    end
  end

  def forbidden = with_tenant { Invoice.create!(tenant: "other", number: @number, amount: 0) }

  def report
    Invoice.transaction(isolation: :repeatable_read) do
      connection.execute("SET TRANSACTION READ ONLY")
      with_tenant do
        connection.schema_search_path = "reporting, public"
        rate = connection.select_value("SELECT rate FROM rates")
        Invoice.find_each(batch_size: 10).map { |invoice| rate * invoice.amount }.sort
      end
    end
  ensure
    connection.schema_search_path = "public"
  end

  # The migrator holds a session-level advisory lock.
  def migrate
    ActiveRecord::Migrator.new(:up, [AddNote.new("AddNote", 1)], connection.schema_migration).migrate
    connection.columns("invoices").map(&:name)
  end

  private

  def connection = ActiveRecord::Base.connection

  def latest = Invoice.order(number: :desc).limit(3).pluck(:number, :amount)

  def with_tenant
    tenant = Member.find(@member).tenant
    connection.execute("SET app.tenant = #{connection.quote(tenant)}")
    yield tenant
  ensure
    connection.execute("RESET app.tenant")
  end
end

def serve(line)
  member, name, number = line.split
  result = begin
    ActiveRecord::Base.connection_pool.with_connection do
      JSON.generate(Requests.new(Integer(member), Integer(number)).public_send(name))
    end
  rescue StandardError => error
    error = error.cause while error.cause
    code = error.try(:result)&.error_field(PG::PG_DIAG_SQLSTATE) || "nil"
    "error #{code} #{error.message.lines.first.chomp}"
  end
  $stdout.write("#{member} #{result}\n")
end

$stdout.sync = true
$stdin.each_line { |line| Thread.new { serve(line) } }
