"""Where a node holds its payloads: in RAM, or in the files of a scratch folder."""
