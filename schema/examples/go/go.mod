module narad

go 1.19
