"""Answers a patient's request for access or erasure.

An erasure has two parts. The *exclusion* keeps the patient's images from this agent for good, whatever an export says.
The *request* asks the aggregator to withdraw the uploads that may hold the patient, by a deadline.
It is in `agent.transport.erasure_request`.

    erase, readmit, show    the commands
    answer                  what the data and the records say of an ID: a `finding`, and each `erasure_record`
    listing                 the data, as the catalogue sees them; `agent.catalogue` finds an erased patient in them
    scheduling              sends the requests, and follows the aggregator's account of them
"""
