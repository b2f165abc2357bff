#!/usr/bin/env bash
# A bank lets a lab read a sealed table only under four conditions. docs/people-reference.md#require-a-certified-operator explains each step.
source "$(dirname "$0")/../common.sh"

# stops REASON ORGANIZATION COMMAND...: run a command that must fail, and print the line of its error that has REASON.
stops() {
    if as "${@:2}" >error.log 2>&1; then exit 1; fi
    head -n 2 error.log >&2
    grep "$1" error.log | tail -n 1
}

mkdir auditor
for member in bank lab auditor; do
    as $member comity init $member.example --address "127.0.0.1:$(free_port)"
    as $member comity node start --detach
done
create_coalition bank "lab auditor" --policy "$work/study.toml" --taxonomy "$work/taxonomy.toml"

# The first backup creates a node's sealing secret.
as lab comity node backup lab.backup
as bank comity node backup bank.backup
as bank comity share cards --to lab.example
as bank python load.py

# The lab's operator needs a credential in each coalition that decides the step. The lab can't add `certified`.
as lab comity key new operator.pem
for coalition in lab.example study; do
    operator=$(as lab comity credential issue --coalition $coalition --subject operator/7f3a --kind person \
        --public operator.pub.json --class data-steward --json | json_value credential)
done
sign_ticket() {
    as lab comity ticket --key operator.pem --credential "$operator" --job spending --asset spending \
        --out ticket.bin --force
}
sign_ticket
stops "has certified" lab env COMITY_TICKET=ticket.bin python spending.py

# The bank certifies the operator and checks the table, and the auditor reviews the lab's code.
as bank comity credential certify "$operator" --class certified
as bank comity verification publish cards --passed --check totals --coalition study
as auditor comity key new reviewer.pem
reviewer=$(as auditor comity credential issue --coalition study --subject reviewer/1 --kind person \
    --public reviewer.pub.json --class code-auditor --action approve --asset 'lab.example/**' --json |
    json_value credential)
as auditor comity code review lab.example/spending --checkout ../lab --key reviewer.pem --credential "$reviewer" --yes
sign_ticket
as lab env COMITY_TICKET=ticket.bin python spending.py

# A shell script has tier 0, so it can read the result only if both of the result's owners allow the downgrade.
stops "lower than tier 1" lab comity exec --intent report.toml --wait 0 -- sh report.sh
as bank comity transition publish --type trust --min-tier 0 --asset lab.example/report --coalition study
for coalition in lab.example study; do
    as lab comity transition publish --type trust --min-tier 0 --asset lab.example/report --coalition $coalition
done
as lab comity exec --intent report.toml -- sh report.sh

as lab comity usage --coalition study --out ../statement
as bank comity usage --coalition study --compare ../statement
as bank comity uses cards --coalition study

# The lab can decrypt its own results, but never has the bank's secret.
as lab comity key unseal data --backup lab.backup

as bank comity credential certify "$operator" --class certified --revoke
sign_ticket
stops "has certified" lab env COMITY_TICKET=ticket.bin python spending.py
