export * from '../../jobs/coordinator/members.ts'
