"""What test_outage_cases.py needs to run its table."""
