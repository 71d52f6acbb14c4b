# The published test results

## evidence: Run the long checks and write their tables in docs/ (ARGS=--help)
evidence:
	$(PYTHON) -B -m tools.evidence $(ARGS)

.PHONY: evidence
