export * from '../../jobs/ledger/index.ts'
