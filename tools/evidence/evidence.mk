# The published test results

## evidence: Run the long checks and write the tables of docs/evidence.md (ARGS=--list)
evidence:
	$(PYTHON) -B -m tools.evidence $(ARGS)

.PHONY: evidence
